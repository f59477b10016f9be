"""Saves verified records and restarts, and follows the chain on disk for a witness, which has no state."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

import msgspec

from swarm.chain.position import ChainPosition, is_named, kept_end, kept_mark, news_of
from swarm.chain.records import (
    Decided,
    round_of,
)
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.storage.store import Store


async def keep(store: Store, decided: Decided) -> None:
    """Saves a verified record, and the restarts it carries."""
    restarts = () if decided.voters is None else decided.voters.restarts
    if restarts:
        await store.save_restarts(encode_restarts(restarts))
    await store.save_record(decided.value.round, decided.record)


def encode_restarts(documents: Sequence[bytes]) -> bytes:
    """The content of the file `STATE/restarts`."""
    return msgspec.msgpack.encode(tuple(documents))


def load_restarts(store: Store) -> tuple[bytes, ...]:
    """The restarts that this peer took last, by term; empty if there are none. Raises StateError."""
    data = store.load_restarts()
    try:
        return () if data is None else msgspec.msgpack.decode(data, type=tuple[bytes, ...])
    except msgspec.DecodeError as error:
        raise StateError(f"the founders' restart in the state folder is corrupted ({error})") from None


class StoredChain:
    """One peer's verified chain. It grows, and goes back only if founders restart it."""

    def __init__(self, run: Run, store: Store) -> None:
        """Goes on from the records on disk. Raises StateError if the disk fails."""
        self._run = run
        self._store = store
        self._lock = asyncio.Lock()
        self.mark = kept_end(run, store.load_record)
        documents = load_restarts(store)
        if documents and is_named(run, documents, self.mark):
            self.mark = self.mark.restarted(run, documents)

    async def advance(self, record: bytes) -> None:
        """Verifies and saves the next record. A record of another round is ignored.

        Raises:
            ProtocolError: the record is of the next round, and no quorum signed it.
        """
        async with self._lock:
            if round_of(record) != self.mark.round + 1:
                return
            decided = self.mark.verify(self._run, record)
            await keep(self._store, decided)
            self.mark = ChainPosition.after(self._run, decided)

    async def restart(
        self, documents: tuple[bytes, ...], going_back: Callable[[ChainPosition], Awaitable[None]]
    ) -> None:
        """Saves founders' restarts and sets aside the records after the named one; `going_back` is awaited before that.

        Raises:
            ProtocolError: a restart is not valid, names an unknown record, or has no term above the one in force.
        """
        async with self._lock:
            newest = news_of(self._run, documents, self.mark.electorate.term, load_restarts(self._store))
            if newest is None or newest.round > self.mark.round:
                return  # nothing new, or records are missing: after them, the restart is told again
            named = self.mark if newest.round >= self.mark.round else self._kept(newest.round)
            mark = named.restarted(self._run, documents)
            await self._store.save_restarts(encode_restarts(mark.electorate.restarts))
            if mark.round < self.mark.round or self._run.charter.is_clocked:
                await going_back(mark)
            for round_number in range(self.mark.round, mark.round, -1):
                self._store.set_aside_record(round_number)
            self.mark = mark

    @property
    def restarts(self) -> tuple[bytes, ...]:
        """The restarts that were taken last, by term; empty if there are none."""
        return load_restarts(self._store)

    def _kept(self, round_number: int) -> ChainPosition:
        mark = kept_mark(self._run, self._store.load_record, round_number)
        if mark is None:
            raise ProtocolError(f"the record of round {round_number}, which a restart names, is not here")
        return mark

    def record(self, round_number: int) -> bytes | None:
        """The record of a round; None if this chain has none."""
        return self._store.load_record(round_number) if 1 <= round_number <= self.mark.round else None

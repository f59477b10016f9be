"""Keeps a verified chain of records in a store, with the founders' restarts, and reads the results that they name.

Records are saved as soon as they are verified. So a long chain takes no memory, and the next process goes on after the
last record. `swarm.sync.client` fetches them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import lru_cache

import msgspec

from swarm.chain.position import (
    ChainPosition,
    check_batch,
    is_named_by_restart,
    newer_restart,
    stored_end,
    stored_position,
    stored_rules,
)
from swarm.chain.records import Decided, Record, Value, round_of, value_digest
from swarm.chain.roster import Roster, read_roster, result_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.storage.store import Store
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.grid import Buffer
from swarm.vector.threads import Yielder


async def save_decided(store: Store, decided: Decided) -> None:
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
    """A verified chain from `start`, which its owner trusts, to `mark`. Methods raise StateError if the disk fails."""

    def __init__(self, run: Run, store: Store, start: ChainPosition | None = None) -> None:
        """Without `start`, goes on after the last record on disk, and under the restarts that name it."""
        self.run = run
        self.store = store
        self._lock = asyncio.Lock()
        self.start = start or ChainPosition.genesis(run)
        self.mark = start or stored_end(run, store.load_record)
        documents = () if start else load_restarts(store)
        if documents and is_named_by_restart(run, documents, self.mark):
            self.mark = self.mark.restarted(run, documents)

    async def load(self, start: ChainPosition) -> None:
        """Begins at a trusted point, and takes up the saved records after it, as far as each names the one before."""
        self.start = self.mark = start
        number, digest = self.start.round, self.start.digest
        while (found := self._read(number + 1)) is not None and found[0].previous == digest:
            number, digest = number + 1, found[1]
            await asyncio.sleep(0)
        # The first record is verified again, since founders may have restarted the run at `start`.
        if number > self.start.round and self.after(self.start) is not None:
            self.mark = self.at(number) or self.start

    async def advance(self, record: bytes) -> None:
        """Verifies and saves the next record. A record of another round is ignored.

        Raises:
            ProtocolError: the record is of the next round, and no quorum signed it.
        """
        async with self._lock:
            if round_of(record) != self.mark.round + 1:
                return
            await self.add(self.mark.verify(self.run, record))

    async def add(self, decided: Decided) -> None:
        """Saves a record that was verified from `mark`."""
        await save_decided(self.store, decided)
        self.mark = ChainPosition.after(self.run, decided)

    async def add_batch(self, records: Sequence[bytes]) -> None:
        """Checks old records by their certificates, and saves them. Raises ProtocolError, and then saves none."""
        last, restarts = check_batch(self.run, self.mark, records)
        if restarts:
            await self.store.save_restarts(encode_restarts(restarts))
        await self.store.save_records(self.mark.round + 1, records)
        self.mark = last

    def cut(self, mark: ChainPosition) -> None:
        """Sets the records after a point aside."""
        for round_number in range(self.mark.round, mark.round, -1):
            self.store.set_aside_record(round_number)
        self.mark = mark

    async def exchange(self, since: ChainPosition, until: ChainPosition, records: Sequence[Decided]) -> bool:
        """Replaces the stretch between two points with records that were verified from the first.

        Returns False if the chain no longer ends at `until`: a witness's chain may move while a fork is read.
        """
        async with self._lock:
            if self.mark is not until:
                return False
            self.cut(since)
            for decided in records:
                await self.add(decided)
            return True

    async def restart(
        self, documents: tuple[bytes, ...], going_back: Callable[[ChainPosition], Awaitable[None]]
    ) -> None:
        """Saves founders' restarts and sets aside the records after the named one; `going_back` is awaited before that.

        Raises:
            ProtocolError: a restart is not valid, names an unknown record, or has no term above the one in force.
        """
        async with self._lock:
            newest = newer_restart(self.run, documents, self.mark.voter_set.term, load_restarts(self.store))
            if newest is None or newest.round > self.mark.round:
                return  # nothing new, or records are missing: after them, the restart is told again
            if (named := self.at(newest.round)) is None:
                raise ProtocolError(f"the record of round {newest.round}, which a restart names, is not here")
            mark = named.restarted(self.run, documents)
            await self.store.save_restarts(encode_restarts(mark.voter_set.restarts))
            await going_back(mark)
            self.cut(mark)

    @property
    def restarts(self) -> tuple[bytes, ...]:
        """The restarts that were taken last, by term; empty if there are none."""
        return load_restarts(self.store)

    def at(self, round_number: int) -> ChainPosition | None:
        """The point after a round; None if its record is not here."""
        for known in (self.mark, self.start):
            if known.round == round_number:
                return known
        return self.saved_at(round_number)

    def saved_at(self, round_number: int) -> ChainPosition | None:
        """As `at`, by the records alone: a restart that no record carries yet does not count."""
        return stored_position(self.run, self.store.load_record, round_number)

    def after(self, mark: ChainPosition) -> Decided | None:
        """The record that follows a point, verified again; None if it is damaged."""
        try:
            return mark.verify(self.run, self.store.load_record(mark.round + 1) or b"")
        except ProtocolError:
            return None

    def record(self, round_number: int) -> bytes | None:
        """The record of a round; None if this chain has none."""
        return self.store.load_record(round_number) if 1 <= round_number <= self.mark.round else None

    def value(self, number: int) -> tuple[Value, bytes]:
        """The value of a round after `start`, and its digest. Raises StateError."""
        found = self._read(number)
        if found is None:
            raise StateError(f"the record of round {number} was damaged just now: check the disk, and start again")
        return found

    def _read(self, number: int) -> tuple[Value, bytes] | None:
        try:
            encoded = wire.decode(self.store.load_record(number) or b"", Record).value
            return wire.decode(encoded, Value), value_digest(encoded)
        except ProtocolError:
            return None


class Archive:
    """Results of the last rounds, and of the value that this peer voted for, in the layout of `Store.save_results`."""

    def __init__(self, run: Run, store: Store) -> None:
        self._run = run
        self._store = store
        self._decode = lru_cache(1)(self._decided)  # a round asks for its predecessor a dozen times

    def result(self, value: Value, digest: bytes, chunk: int) -> bytes | None:
        """The encoded result of one chunk; None if it is missing or has another digest than the value names."""
        run = self._run.of_round(value.round)
        data = self._store.load_result(value.round, digest, chunk * run.encoded_bytes(0), run.encoded_bytes(chunk))
        if data is None or result_digest(value.contributors[chunk], data) != value.chunk_digests[chunk]:
            return None
        return data

    async def results(self, value: Value, digest: bytes) -> list[Buffer] | None:
        """All encoded results in grid order, as views of their file; None if one is missing or damaged."""
        run, data = self._run.of_round(value.round), self._store.map_results(value.round, digest)
        if data is None:
            return None
        whole, stride = memoryview(data), run.encoded_bytes(0)
        chunks = range(len(value.chunk_digests))
        found: list[Buffer] = [whole[chunk * stride :][: run.encoded_bytes(chunk)] for chunk in chunks]
        others = Yielder()
        for bitmap, result, wanted in zip(value.contributors, found, value.chunk_digests, strict=True):
            if result_digest(bitmap, result) != wanted:
                return None
            await others.after(run.grid.chunk_elements)
        return found

    @property
    def slots(self) -> ChunkStore:
        """For the results of rounds that are not saved yet. Raises StateError."""
        return self._store.chunks.of("results", self._run.whole.encoded_bytes(0))

    def hold(self, result: bytes) -> Buffer:
        """A result that waits for the others of its round: in a file, if the state lies there and the disk has room."""
        with suppress(StateError):
            if self._store.chunks.placement.state == "files":
                return self.slots.copy(result)
        return result

    def roster(self, round_number: int) -> Roster | None:
        decided = self.committed(round_number)
        return decided and decided.roster

    def committed(self, round_number: int) -> Decided | None:
        """The decision of a round, from a record that was verified before it was saved; None if there is no record."""
        data = self._store.load_record(round_number)
        return None if data is None else self._decode(data)

    def _decided(self, data: bytes) -> Decided:
        encoded = wire.decode(data, Record).value
        value = wire.decode(encoded, Value)
        run = self._run.under(stored_rules(self._run, self._store.load_record, value))
        return Decided(data, value_digest(encoded), value, read_roster(value.roster, run, value.base_digest))

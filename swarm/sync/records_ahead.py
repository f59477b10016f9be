"""Keeps the verified records that lie beyond a peer's state.

Records go into the store as soon as they are verified. So a long chain takes no memory, and the next process goes on
after the last record.
"""

import asyncio
from collections.abc import Sequence

from swarm.chain.position import ChainPosition, kept_mark
from swarm.chain.records import Decided, Record, Value, value_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.storage.store import Store
from swarm.storage.stored_chain import encode_restarts, keep


class RecordsAhead:
    """The chain from `start`, which the peer trusts, to `last`."""

    def __init__(self, run: Run, store: Store, start: ChainPosition) -> None:
        self._run = run
        self._store = store
        self.start = self.last = start

    async def load(self) -> None:
        """Takes up the records that an earlier catch-up has saved, as far as each names the one before it."""
        number, digest = self.start.round, self.start.digest
        while (found := self._read(number + 1)) is not None and found[0].previous == digest:
            number, digest = number + 1, found[1]
            await asyncio.sleep(0)
        # The first record is verified again, since founders may have restarted the run at `start`.
        if number > self.start.round and self.after(self.start) is not None:
            self.last = self.mark(number) or self.start

    async def add(self, decided: Decided) -> None:
        """Saves the verified record after `last`."""
        await keep(self._store, decided)
        self.last = ChainPosition.after(self._run, decided)

    async def add_batch(self, records: Sequence[bytes], last: ChainPosition, restarts: tuple[bytes, ...]) -> None:
        """Saves checked records that lead to `last`, and the last restarts that they carry."""
        if restarts:
            await self._store.save_restarts(encode_restarts(restarts))
        await self._store.save_records(self.last.round + 1, records)
        self.last = last

    def cut(self, mark: ChainPosition) -> None:
        """Sets the records after a point aside."""
        for number in range(self.last.round, mark.round, -1):
            self._store.set_aside_record(number)
        self.last = mark

    def mark(self, number: int) -> ChainPosition | None:
        """The point after a round; None if its record is not here."""
        for known in (self.start, self.last):
            if known.round == number:
                return known
        return kept_mark(self._run, self._store.load_record, number)

    def after(self, mark: ChainPosition) -> Decided | None:
        """The record that follows a point; None if it is damaged."""
        try:
            return mark.verify(self._run, self._store.load_record(mark.round + 1) or b"")
        except ProtocolError:
            return None

    def value(self, number: int) -> tuple[Value, bytes]:
        """The value of a round after `start`, and its digest. Raises StateError."""
        found = self._read(number)
        if found is None:
            raise StateError(f"the record of round {number} was damaged just now: check the disk, and start again")
        return found

    def _read(self, number: int) -> tuple[Value, bytes] | None:
        try:
            encoded = wire.decode(self._store.load_record(number) or b"", Record).value
            return wire.decode(encoded, Value), value_digest(encoded)
        except ProtocolError:
            return None

"""Finds the past states that this peer can restore, and restores one. Everything is checked against the records."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from itertools import pairwise

from swarm.chain.position import ChainPosition, kept_digest, kept_state
from swarm.chain.run import Run
from swarm.clock import WallClock
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.storage.head import Head
from swarm.storage.resume import digest_of_snapshot, resume
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive


class Restorer:
    """One peer's past states."""

    def __init__(self, run: Run, store: Store, wall_clock: WallClock, say: Callable[[str], None]) -> None:
        self._run = run
        self._store = store
        self._wall_clock = wall_clock
        self._say = say
        self.lock = asyncio.Lock()
        """Held while the store goes to another chain. Its files then do not fit each other, and would seem damaged."""
        self._checked: dict[int, tuple[object, ...]] = {}
        """Each round's record and file times when its checkpoint was hashed. So no guest makes this peer read much."""
        self._replayable: dict[int, bytes] = {}
        self._restored: Head | None = None

    async def offers(self, until: int) -> AsyncGenerator[wire.Restorable]:
        """The states up to a round that checkpoints and the results after them give, newest first."""
        rounds = [number for number in self._store.snapshots() if number <= until]
        for after, first in pairwise((until + 1, *rounds)):
            async with self.lock:
                found = [self._offer(first)] if await self._is_sound(first) else []
                while found and (number := first + len(found)) < after and await self._can_replay(number):
                    found.append(self._offer(number))
            for offer in reversed(found):
                yield offer

    async def prepare(self, round_number: int, record: bytes) -> bool:
        """Restores a state and holds it for `take`, since its files may go at any commit. False if that fails."""
        async with self.lock:
            head = await resume(self._run, self._store, self._say, until=round_number)
        if head is None:
            return False
        if (head.round, head.record_digest) != (round_number, record):
            head.release()
            return False
        self.let_go()
        self._restored = head
        return True

    async def take(self, at: ChainPosition) -> Head | None:
        """The state at a point of this peer's chain, for the caller to release; None if it cannot be restored."""
        if self._restored is None or self._restored.mark != at:
            self.let_go()
            await self.prepare(at.round, at.digest)
        head, self._restored = self._restored, None
        return head

    def let_go(self) -> None:
        if self._restored is not None:
            self._restored.release()
        self._restored = None

    def _offer(self, number: int) -> wire.Restorable:
        times = self._store.written_at(number)
        age_s = max(0.0, self._wall_clock() - min(times)) if times else None
        return wire.Restorable(number, kept_digest(self._store.load_record, number) or b"", age_s)

    async def _is_sound(self, number: int) -> bool:
        run, store = self._run, self._store
        wanted = kept_state(run, store.load_record, number)
        files = (wanted, *store.written_at(number))
        if wanted is None or number not in store.snapshots():
            return False
        if self._checked.get(number) == files:
            return True
        if await digest_of_snapshot(run, await store.fetch_snapshot(number) or ()) == wanted:
            kept = set(store.snapshots())
            self._checked = {each: seen for each, seen in self._checked.items() if each in kept} | {number: files}
            return True
        if number in store.snapshots():  # or it was thinned away meanwhile
            self._say(f"the checkpoint of round {number} is damaged: it is kept aside, and not offered")
            store.set_aside_snapshot(number)
        return False

    async def _can_replay(self, number: int) -> bool:
        archive = Archive(self._run, self._store)
        with suppress(ProtocolError):  # a damaged record
            decided = archive.committed(number)
            if decided is None or decided.value.keeps_base:
                return decided is not None
            chunks = range(len(decided.value.chunk_digests))
            # Once all chunks were right, the first one tells whether their file is still there.
            for chunk in chunks[:1] if self._replayable.pop(number, None) == decided.digest else chunks:
                await asyncio.sleep(0)
                if archive.result(decided.value, decided.digest, chunk) is None:
                    return False
            self._replayable[number] = decided.digest
            return True
        return False

"""Finds the earlier states to which this peer could roll back, and restores one of them.

A state can be restored if the peer has a checkpoint (a *snapshot*) of that round or an earlier one, together with the
averaged chunks (the *results*) of all rounds in between. `resume.py` does the replay. The founders choose the round of
a rollback from the *offers* that peers make here.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from itertools import pairwise

from swarm.chain.position import ChainPosition, stored_digest, stored_state_digest
from swarm.chain.run import Run
from swarm.clock import WallClock
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.storage.head import Head
from swarm.storage.resume import digest_of_snapshot, resume
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive


class Restorer:
    """Lists the past states that a peer can still restore, and restores one of them for a rollback."""

    def __init__(self, run: Run, store: Store, wall_clock: WallClock, report: Callable[[str], None]) -> None:
        self._run = run
        self._store = store
        self._wall_clock = wall_clock
        self._report = report
        self.lock = asyncio.Lock()
        """Hold this while the store switches to another chain, because its files would seem damaged meanwhile."""
        self._verified_snapshots: dict[int, tuple[object, ...]] = {}
        """Each snapshot's digest and file times when it was last hashed, so that clients cannot cause many reads."""
        self._verified_results: dict[int, bytes] = {}
        """The record digest of each round whose results have all been checked."""
        self._prepared: Head | None = None

    async def offers(self, until: int) -> AsyncGenerator[wire.Restorable]:
        """Yield the states up to round `until` that snapshots and the results after them can restore, newest first."""
        snapshot_rounds = [number for number in self._store.snapshots() if number <= until]
        for next_snapshot, snapshot in pairwise((until + 1, *snapshot_rounds)):
            async with self.lock:
                restorable = await self._offers_from(snapshot, next_snapshot)
            for offer in reversed(restorable):
                yield offer

    async def _offers_from(self, snapshot: int, stop: int) -> list[wire.Restorable]:
        """Return the offers for a snapshot and for the rounds before `stop` that can be replayed on it."""
        if not await self._check_snapshot(snapshot):
            return []
        restorable = [self._offer(snapshot)]
        for number in range(snapshot + 1, stop):
            if not await self._can_replay(number):
                break
            restorable.append(self._offer(number))
        return restorable

    async def prepare(self, round_number: int, record: bytes) -> bool:
        """Restore the state after the record with this digest, and return whether that succeeded.

        The state is held for `take`, because any commit may remove the files that it came from.
        """
        async with self.lock:
            # A peer that waits for a download keeps asking, and must not load an older snapshot in vain each time.
            if round_number not in self._store.snapshots() and not await self._can_replay(round_number):
                return False
            head = await resume(self._run, self._store, self._report, until=round_number)
        if head is None:
            return False
        if head.round != round_number or head.record_digest != record:
            head.release()
            return False

        self.release()
        self._prepared = head
        return True

    async def take(self, at: ChainPosition) -> Head | None:
        """Return the state at a position of this peer's chain for the caller to release, or None if it is lost."""
        if self._prepared is None or self._prepared.position != at:
            self.release()
            await self.prepare(at.round, at.digest)
        head = self._prepared
        self._prepared = None
        return head

    def release(self) -> None:
        """Release the state that `prepare` has restored, if nobody has taken it."""
        if self._prepared is not None:
            self._prepared.release()
        self._prepared = None

    def _offer(self, number: int) -> wire.Restorable:
        times = self._store.written_at(number)
        age_s = max(0.0, self._wall_clock() - min(times)) if times else None
        return wire.Restorable(number, stored_digest(self._store.load_record, number) or b"", age_s)

    async def _check_snapshot(self, number: int) -> bool:
        """Return whether a snapshot matches its record, and set it aside if it is damaged."""
        store = self._store
        expected_digest = stored_state_digest(self._run, store.load_record, number)
        fingerprint = (expected_digest, *store.written_at(number))
        if expected_digest is None or number not in store.snapshots():
            return False
        if self._verified_snapshots.get(number) == fingerprint:
            return True

        vectors = await store.fetch_snapshot(number)
        if await digest_of_snapshot(self._run, vectors or ()) == expected_digest:
            for removed in self._verified_snapshots.keys() - set(store.snapshots()):
                del self._verified_snapshots[removed]
            self._verified_snapshots[number] = fingerprint
            return True

        if number in store.snapshots():  # otherwise it was not damaged, but removed in the meantime
            self._report(f"the checkpoint of round {number} is damaged: it is kept aside, and not offered")
            store.set_aside_snapshot(number)
        return False

    async def _can_replay(self, number: int) -> bool:
        """Return whether a round's record is here, together with all the results that it names."""
        archive = Archive(self._run, self._store)
        with suppress(ProtocolError):  # a damaged record
            decided = archive.committed(number)
            if decided is None:
                return False
            if decided.value.keeps_base:
                return True

            chunks = range(len(decided.value.chunk_digests))
            if self._verified_results.pop(number, None) == decided.digest:
                chunks = chunks[:1]  # all were right before, so the first one shows whether their file is still there
            for chunk in chunks:
                await asyncio.sleep(0)
                if archive.result(decided.value, decided.digest, chunk) is None:
                    return False
            self._verified_results[number] = decided.digest
            return True
        return False

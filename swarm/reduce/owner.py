"""An owner's side of an all-reduce: opens sums, adds parts and sums from below, and passes on each sum when complete.

A sum closes when nothing more is missing, or at its deadline. Sums close in any order, so a sum that waits for a far
region does not hold up another. `reduction.py` decides which stream carries what.

The event loop decides, and worker threads do the arithmetic (`Attempt.jobs`). A lock gives each sum to one at a time.
"""

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Iterable, Sequence, Set

import numpy as np

from swarm.chain.participant import is_proof
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.attempt import Attempt, BranchSenders
from swarm.reduce.delivery import AuxiliaryResidual
from swarm.reduce.inspector import Mean, WrongMeanError, stated_length
from swarm.reduce.open_sums import ClosedSum, OpenSums
from swarm.reduce.pacing import ChunkQueue
from swarm.reduce.plan import Group
from swarm.vector.codec_base import Codec, Encoded
from swarm.vector.turns import Turns, on_loop

_STALL_S = 20.0
_STALL_FRAMES = 4
"""How long a peer may owe a part while it only answers questions: these seconds, plus the time that this many frames to
each owner take on the slowest link. Then it is left out, because an owner that waits for it holds back all others."""
Given = wire.Part | wire.Sum | wire.GetReduced
"""Frames from below for a chunk."""


class Owner:
    """The sums of one peer in one attempt."""

    def __init__(self, attempt: Attempt, open_sums: OpenSums) -> None:
        self._attempt = attempt
        self._open_sums = open_sums
        self.speakers = BranchSenders(attempt, open_sums)
        self.spawn: Callable[[Coroutine[None, None, None]], None]
        """Starts a task that ends with the attempt. The reduction sets it."""
        self._open: set[int] = set()
        """Chunks whose sum is yet to be closed."""
        self._closing: dict[int, tuple[int, Group]] = {}
        """Chunks whose mean a thread is making, with the scope that they had when it began."""
        self._locks = defaultdict[int, asyncio.Lock](asyncio.Lock)
        self._due = deque[int]()
        """Chunks whose sum may be whole. So many `_closers` look at them."""
        self._closers = 0
        self._queue = ChunkQueue()
        """Places of this peer's own chunks that have no result yet."""
        self.sums: dict[int, wire.Sum] = {}
        """Sums that go up, by chunk. They are kept until the result is here, in case the owner above fails."""
        self._outboxes: dict[int, asyncio.Queue[int]] = {}
        """By chunk, the queue of the lane that waits for its sum."""

    # --- which chunks -------------------------------------------------------------------------------------------------

    def take_on(self, chunks: Iterable[int]) -> None:
        """Makes this peer the owner of these chunks. The caller runs `see_to` next."""
        for chunk in chunks:
            self._open.add(chunk)
            self._queue.append(chunk)
            passed = self.sums.get(chunk)
            if passed is not None:  # the owner above failed and this peer is its heir: its own sum counts first
                participants = frozenset(self._attempt.roster.contributors(passed.contributors))
                if participants and not _is_confessed(passed):  # an empty sum is all zeros, and has no weight
                    self._open_sums.add_sum(participants, passed)
                self._open_sums.settle(chunk, self._attempt.plan.neighbours(self._attempt.index))

    def has(self, chunk: int) -> bool:
        """Whether this peer's sum of a chunk is open, or on its way up."""
        return self.is_open(chunk) or chunk in self.sums

    @property
    def unfinished(self) -> int:
        """How many of this peer's chunks have no result yet."""
        return len(self._queue)

    def is_open(self, chunk: int) -> bool:
        return chunk in self._open or chunk in self._closing

    async def see_to(self, chunks: Sequence[int]) -> None:
        """Closes complete sums at once, others at their deadlines."""
        attempt, began_s = self._attempt, monotonic_s()
        self._look_at(chunks)
        for level in range(attempt.plan.depth):
            closes_s = began_s + attempt.closes_after_s(level)
            await asyncio.sleep(max(0.0, closes_s - monotonic_s()))
            first_place = self._queue.first
            in_time = [chunk for chunk in chunks if attempt.is_in_window(self._queue.of(chunk), first_place)]
            await self._stop_waiting(in_time, level)
            if len(in_time) < len(chunks):
                # Parts beyond the window could not be sent while this owner waited for a late peer.
                self._look_at(chunks)
                await asyncio.sleep(max(0.0, closes_s + attempt.respite_s - monotonic_s()))
                await self._stop_waiting(chunks, level)

    async def _stop_waiting(self, chunks: Sequence[int], level: int) -> None:
        """Gives up the late peers in this peer's own group of that level."""
        for chunk in chunks:
            if self.is_open(chunk):
                async with self._locks[chunk]:
                    if chunk in self._open:
                        self._give_up_waiting(chunk, level)
                await asyncio.sleep(0)

    # --- from below ---------------------------------------------------------------------------------------------------

    async def room_for(self, chunk: int, given: Given) -> None:
        """Holds back a sender that is too far ahead of this owner's first unfinished chunk.

        Sums are not held back: they come in any order, and the windows of the owners below bound their number. A frame
        for a chunk that this peer does not own yet waits until it does, or has the result.
        """
        while chunk not in self._attempt.results:
            if chunk in self._queue:
                is_near = self._attempt.is_in_window(self._queue.of(chunk), self._queue.first)
                if is_near or isinstance(given, wire.Sum):
                    return
            await self._attempt.changed.wait()

    async def count(self, participant: int, chunk: int, given: Given) -> None:
        """Counts a frame from a seat below for a chunk, unless the frame comes too late.

        Raises:
            ProtocolError: the seat may not send this frame.
        """
        if chunk in self._attempt.results:
            return
        async with self._locks[chunk]:
            try:
                if chunk not in self._attempt.results:
                    scope = self._scope(chunk)[1].participants if chunk in self._open else frozenset[int]()
                    await self._attempt.jobs.run(self._count, participant, chunk, given, scope)
            finally:
                self._discard_if_settled(chunk)
                if self._is_whole(chunk):
                    self._look_at([chunk])

    def _count(self, participant: int, chunk: int, given: Given, scope: Set[int]) -> None:
        """`scope` has the seats whose updates may be in the sum; none if it is closed."""
        if isinstance(given, wire.Sum):
            given = self._checked(participant, given)
        if not isinstance(given, wire.Part):
            self.speakers.hear(participant, chunk, given, scope)
        elif participant not in self._attempt.plan.neighbours(self._attempt.index):
            raise ProtocolError("a single update from another group")
        elif scope:
            self._open_sums.add_part(chunk, participant, given.data)

    def _checked(self, participant: int, passed: wire.Sum) -> wire.Sum | wire.GetReduced:
        """A wrong sum counts as none, and its lane stays open: else its sender would take this owner for failed."""
        attempt = self._attempt
        try:
            if attempt.inspector is not None:
                attempt.inspector.check(passed, attempt.roster.peers[participant])
        except WrongMeanError:
            return wire.GetReduced(attempt.roster.round, attempt.roster.ballot, (passed.chunk,))
        return passed

    def owes(self, participant: int, asked: set[int]) -> bool:
        """Whether a seat has yet to send something for a chunk whose sum is open."""
        attempt = self._attempt
        due = self._open - asked
        return any(attempt.plan.upstream(participant, chunk, attempt.failed) == attempt.index for chunk in due)

    def awaited(self) -> dict[int, float]:
        """Seats that owe this peer a part or sum for one of its first unfinished chunks.

        Each has the seconds for which it may only answer questions: no limit for sums, which wait for other peers.
        """
        attempt = self._attempt
        near = attempt.plan.neighbours(attempt.index)
        frames = _STALL_FRAMES * attempt.plan.contenders(attempt.index)
        stall_s = _STALL_S + frames * attempt.run.vector_s / attempt.run.grid.chunks
        due = [chunk for chunk in self._queue.front(attempt.window_chunks) if chunk in self._open]
        return {
            participant: stall_s if participant in near else math.inf
            for chunk in due
            for participant in self._missing(chunk)
            if attempt.plan.upstream(participant, chunk, attempt.failed) == attempt.index
        }

    def lose(self, participant: int) -> None:
        """Stops waiting for a lost seat in all sums."""
        self._open_sums.lose(participant)
        self.look_again()

    def look_again(self) -> None:
        """Closes all sums that wait for nothing more."""
        self._look_at(sorted(self._open))

    def settled(self, chunk: int) -> None:
        """Forgets the sum of a chunk whose result is here."""
        self._open.discard(chunk)
        passed, attempt = self.sums.pop(chunk, None), self._attempt
        if passed is not None and (rounding := attempt.delivery.rounding) is not None:
            counted = attempt.roster.contributors(passed.contributors)
            if counted and set(counted) <= set(attempt.roster.contributors(attempt.results[chunk].contributors)):
                rounding.digests[chunk] = attempt.results.digest(chunk) or b""
        if (lock := self._locks.pop(chunk, None)) is None or not lock.locked():  # else a thread may have the sum
            self._discard_if_settled(chunk)
        self._queue.discard(chunk)
        if (outbox := self._outboxes.pop(chunk, None)) is not None:
            outbox.put_nowait(chunk)  # the lane need not wait for this sum

    def _discard_if_settled(self, chunk: int) -> None:
        if chunk in self._attempt.results:
            self.speakers.settled(chunk)
            self._open_sums.discard(chunk)

    def send_up_by(self, chunk: int, outbox: "asyncio.Queue[int]") -> None:
        """Puts the chunk into the queue once, when its sum is made or its result is here."""
        if chunk in self.sums or chunk in self._attempt.results:
            outbox.put_nowait(chunk)
        else:
            self._outboxes[chunk] = outbox

    def members_behind(self, passed: wire.Sum) -> int:
        """Number of members whose updates are together in a sum that goes up."""
        return self._attempt.roster.members_in(passed.contributors)

    # --- closing ------------------------------------------------------------------------------------------------------

    def _look_at(self, chunks: Iterable[int]) -> None:
        """Closes those of these sums that are whole. They may be thousands, so a few tasks take them in turns."""
        if self._attempt.is_closed:
            return
        self._due += chunks
        for _ in range(min(len(self._due), self._attempt.jobs.at_once - self._closers)):
            self._closers += 1
            self.spawn(self._close_due())

    async def _close_due(self) -> None:
        others = Turns()
        while self._due:
            if (chunk := self._due.popleft()) in self._open:
                async with self._locks[chunk]:
                    while self._is_whole(chunk):
                        await self._close(chunk)
                await others.after(self._attempt.run.grid.length(chunk))
        self._closers -= 1

    def _is_whole(self, chunk: int) -> bool:
        """Whether an open sum waits for nothing more. The caller has its lock."""
        if chunk not in self._open or self._attempt.delivery.is_over or self._attempt.is_closed:
            return False  # a committed round needs no more sums
        self.speakers.look_again(chunk, self._scope(chunk)[1].participants)
        return not self._missing(chunk)

    def _missing(self, chunk: int) -> Set[int]:
        """Seats that an open sum waits for."""
        _, scope = self._scope(chunk)
        return self._open_sums.waits_for(chunk, scope.participants) - {self._attempt.index}

    def _give_up_waiting(self, chunk: int, level: int) -> None:
        after_s = self._attempt.closes_after_s(level)
        near = self._attempt.plan.around(self._attempt.index, level)
        self.speakers.look_again(chunk, near & self._scope(chunk)[1].participants, is_last=True)
        for participant in sorted(self._missing(chunk) & near):
            self._attempt.report_lost(participant, "sender", f"its part did not come within {after_s:.1f} s")
            self._open_sums.lose(participant)
        self._look_at([chunk])

    async def _close(self, chunk: int) -> None:
        attempt = self._attempt
        self._open.discard(chunk)
        self._closing[chunk] = self._scope(chunk)
        await attempt.jobs.run(self._complete, chunk)
        _, scope = self._closing.pop(chunk)
        self._discard_if_settled(chunk)
        if chunk in self.sums and scope is not attempt.plan.root and self._scope(chunk)[1] is attempt.plan.root:
            self.take_on([chunk])  # the owner above has failed meanwhile
        attempt.changed.fire()

    def _complete(self, chunk: int) -> None:
        """Adds this peer's own part, and finishes the sum."""
        attempt = self._attempt
        if attempt.delivery.is_over:
            return
        contribution = attempt.delivery.contribution
        if contribution is not None and chunk not in self.sums:
            self._open_sums.add_own(chunk, attempt.index, contribution.x_N[attempt.run.grid.bounds(chunk)])
        self._finish(chunk)

    def _finish(self, chunk: int) -> None:
        """Makes the result, or the sum to pass on."""
        if self._scope(chunk)[1] is self._attempt.plan.root:
            self._conclude(chunk)
        else:
            self._pass_up(chunk)

    def _scope(self, chunk: int) -> tuple[int, Group]:
        """The largest group in which this peer owns the chunk, and its level. It only grows, as other owners fail."""
        found = self._closing.get(chunk) or self._attempt.plan.scope(self._attempt.index, chunk, self._attempt.failed)
        assert found is not None
        return found

    def _conclude(self, chunk: int) -> None:
        """Makes the result, as the root's owner."""
        attempt = self._attempt
        taken = self._open_sums.take(chunk, attempt.index, goes_up=False)
        if not attempt.roster.may_cross(taken.counted, attempt.run.least_members):
            taken = ClosedSum(frozenset(), np.zeros_like(taken.values_n))
        rounding = attempt.delivery.rounding
        taken, data = self._make(chunk, taken, attempt.run.result_codec, rounding)
        self._open_sums.recycle(taken.values_n)
        result = wire.ChunkResult(chunk, attempt.roster.bitmap(taken.counted), memoryview(data))
        result = self._signed(result, taken)
        stated = b"" if result.made is None else wire.decode(result.made.payload, wire.MeanMade).digest
        digest = attempt.results.put(result, stated)  # the bytes were hashed for the statement
        if attempt.index in taken.counted:
            attempt.delivery.made(chunk, digest)
        elif rounding is not None and taken.counted:
            rounding.digests[chunk] = digest

    def _pass_up(self, chunk: int) -> None:
        """Quantises the group's mean and gives it to the lane above, as an owner below the root."""
        attempt = self._attempt
        taken, rounding = self._open_sums.take(chunk, attempt.index, goes_up=True), attempt.delivery.rounding
        taken, data = self._make(chunk, taken, attempt.run.codec, rounding)
        length = taken.length
        if rounding is not None and attempt.run.is_guarded:
            # Owners refuse a sum above its stated length, and the earlier loss has added to it.
            length = max(length, float(np.linalg.norm(taken.values_n)))
        if attempt.run.is_guarded:
            length = stated_length(attempt.run.codec, taken.values_n, data, length)
        if attempt.index in taken.counted:
            attempt.delivery.made(chunk, attempt.roster.bitmap(taken.counted))
        self._open_sums.recycle(taken.values_n)
        self._send_up(chunk, taken.counted, data, length, taken)

    def _send_up(
        self, chunk: int, counted: frozenset[int], data: Encoded, length: float = 0.0, taken: ClosedSum | None = None
    ) -> None:
        """Keeps the sum for the chunk's owner above, and tells the lane to that owner."""
        passed = wire.Sum(chunk, self._attempt.roster.bitmap(counted), memoryview(data), length)
        on_loop(self._keep, self._signed(passed, taken))

    def _keep(self, passed: wire.Sum) -> None:
        if passed.chunk not in self._attempt.results:
            self.sums[passed.chunk] = passed
        if (outbox := self._outboxes.pop(passed.chunk, None)) is not None:
            outbox.put_nowait(passed.chunk)

    def _make(
        self, chunk: int, taken: ClosedSum, codec: Codec, rounding: AuxiliaryResidual | None
    ) -> tuple[ClosedSum, Encoded]:
        """Brings a mean within the round's limits, and encodes it."""
        inspector = self._attempt.inspector
        if inspector is None:
            return taken, self._encode(chunk, taken, codec)
        taken = inspector.apply_limits(chunk, taken, rounding, self._share(chunk, taken), codec)
        try:
            return taken, self._encode(chunk, taken, codec)
        except ValueError:  # NaN from checked parts: this machine's fault, which its signed statement then shows
            return taken, b""

    def _encode(self, chunk: int, taken: ClosedSum, codec: Codec) -> Encoded:
        delivery = self._attempt.delivery
        if self._attempt.index in taken.counted:
            return delivery.encode_mean(chunk, taken.values_n, taken.own_share, codec)
        if delivery.rounding is not None and taken.counted:
            return delivery.rounding.encode(chunk, taken.values_n, codec, self._share(chunk, taken))
        return codec.encode(taken.values_n)

    def _share(self, chunk: int, taken: ClosedSum) -> float:
        """The weight of this peer's mean in the chunk's result."""
        weights = self._attempt.roster.weights
        weight = sum(weights[participant] for participant in taken.counted)
        return weight / sum(weights) if weight and self._scope(chunk)[1] is not self._attempt.plan.root else 1.0

    def _signed(self, mean: Mean, taken: ClosedSum | None) -> Mean:
        inspector = self._attempt.inspector
        return mean if inspector is None else inspector.sign(inspector.attach_products(mean, taken and taken.updates))


def _is_confessed(passed: wire.Sum) -> bool:
    """Whether this peer has found its own sum wrong."""
    return passed.made is not None and is_proof(wire.decode(passed.made.payload, wire.MeanMade))

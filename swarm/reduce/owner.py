"""An owner's side of the all-reduce, which adds up the parts and sums for its chunks and passes on each mean.

Peers average in a tree of groups (`plan.py`). An owner receives *parts*, which are chunks of single updates, from its
own group, and *sums*, which are the means of other groups, from the owners below it. Both come on streams called
*lanes*. Its *scope* for a chunk is the largest group in which it owns that chunk. To bound its memory, it accepts parts
only within a *window* of its first few unfinished chunks. If an owner fails, its *heir* takes over its chunks.

A sum closes when nothing is missing from it, or at its deadline. The root's owner then turns it into the chunk's
result, and any other owner sends it one level up. Sums close in any order, so one that waits for a distant region does
not delay the others. The streams are the concern of `reduction.py`, and the arithmetic that of `open_sums.py`.

The event loop makes the decisions, while worker threads do the arithmetic (`Attempt.jobs`). A chunk's lock is held for
as long as a thread works on its sum, and the sum's buffer is never recycled during that time. Code that may run in a
thread hands its effects on queues and tasks to `on_loop`.
"""

import asyncio
import math
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Iterable, Sequence, Set

import numpy as np

from swarm.chain.owner_statements import is_proof
from swarm.chain.records import lacks_weight
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.attempt import Attempt, UpwardFrame
from swarm.reduce.branch_senders import BranchSenders
from swarm.reduce.chunk_queue import ChunkQueue
from swarm.reduce.delivery import AuxiliaryResidual
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.input_lists import verify_part
from swarm.reduce.inspector import WrongMeanError, stated_length
from swarm.reduce.kept_inputs import Derivation
from swarm.reduce.open_sums import ClosedSum, OpenSums
from swarm.reduce.plan import Scope
from swarm.vector.codec_base import Codec, Encoded
from swarm.vector.threads import Yielder, on_loop

# A sender that answers probes but sends no part is left out after `_STALL_S`, plus the time that `_STALL_FRAMES` frames
# to each owner take on the slowest link. An owner that kept waiting for it would hold back all other senders.
_STALL_S = 20.0
_STALL_FRAMES = 4


class Owner:
    """The chunks that one peer owns in one attempt."""

    def __init__(self, attempt: Attempt, open_sums: OpenSums) -> None:
        self._attempt = attempt
        self._open_sums = open_sums
        self.branch_senders = BranchSenders(attempt, open_sums)
        self.spawn: Callable[[Coroutine[None, None, None]], None]
        """Starts a task that ends with the attempt. `Reduction` sets this."""

        self._queue = ChunkQueue()
        """This peer's chunks that have no result yet, which determine the senders' window."""
        self._open: set[int] = set()
        """The chunks whose sums still accept parts."""
        self._closing: dict[int, Scope] = {}
        """The chunks whose means a thread is computing, each with the scope that it had when the thread began."""
        self._locks = defaultdict[int, asyncio.Lock](asyncio.Lock)
        self._to_check = deque[int]()
        """The chunks whose sums may have become complete."""
        self._closer_count = 0
        """The number of tasks that are working through `_to_check`."""

        self.sums: dict[int, wire.Sum] = {}
        """The finished sums for the owners above. Each is kept until its result arrives, in case that owner fails."""
        self._outboxes: dict[int, asyncio.Queue[int]] = {}
        """For each chunk, the queue of the lane that is waiting to send its sum."""

    # --- opening sums, and their deadlines ----------------------------------------------------------------------------

    def open_chunks(self, chunks: Iterable[int]) -> None:
        """Make this peer the owner of these chunks. The caller then runs `close_by_deadline` for them."""
        for chunk in chunks:
            self._open.add(chunk)
            self._queue.append(chunk)
            own_sum = self.sums.get(chunk)
            if own_sum is None:
                continue

            # The owner above has failed and this peer is its heir, so the new sum starts with the one that it sent up.
            # An empty sum is skipped, because it is all zeros and has no weight.
            contributors = frozenset(self._attempt.roster.contributors(own_sum.contributors))
            if contributors and not _failed_own_check(own_sum):
                self._open_sums.add_sum(contributors, own_sum)
            self._open_sums.settle(chunk, self._attempt.plan.neighbours(self._attempt.index))

    def is_open(self, chunk: int) -> bool:
        """Return whether this peer is still collecting or computing its sum of a chunk."""
        return chunk in self._open or chunk in self._closing

    def has_sum(self, chunk: int) -> bool:
        """Return whether this peer has a sum of a chunk, either open or on its way to the owner above."""
        return self.is_open(chunk) or chunk in self.sums

    @property
    def unfinished(self) -> int:
        """The number of this peer's chunks that have no result yet."""
        return len(self._queue)

    async def close_by_deadline(self, chunks: Sequence[int]) -> None:
        """Close the complete sums among these chunks now, and give up on late senders at each level's deadline."""
        attempt = self._attempt
        began_s = monotonic_s()
        self._close_if_complete(chunks)

        for level in range(attempt.plan.depth):
            deadline_s = began_s + attempt.closes_after_s(level)
            await asyncio.sleep(max(0.0, deadline_s - monotonic_s()))
            first_position = self._queue.first_position
            in_window = [chunk for chunk in chunks if attempt.is_in_window(self._queue.position(chunk), first_position)]
            await self._enforce_deadline(in_window, level)

            if len(in_window) < len(chunks):
                # Nobody could send parts beyond the window while this owner waited for a late peer, so allow more time.
                self._close_if_complete(chunks)
                await asyncio.sleep(max(0.0, deadline_s + attempt.window_grace_s - monotonic_s()))
                await self._enforce_deadline(chunks, level)

    async def _enforce_deadline(self, chunks: Sequence[int], level: int) -> None:
        for chunk in chunks:
            if self.is_open(chunk):
                async with self._locks[chunk]:
                    if chunk in self._open:
                        self._give_up_waiting(chunk, level)
                await asyncio.sleep(0)

    def _give_up_waiting(self, chunk: int, level: int) -> None:
        """Stop waiting for the peers in this peer's group at `level` that a chunk's sum still lacks."""
        waited_s = self._attempt.closes_after_s(level)
        group_indices = self._attempt.plan.peers_at_level(self._attempt.index, level)
        self.branch_senders.count_deferred(chunk, group_indices & self._scope_indices(chunk), is_last=True)
        for sender in sorted(self._missing(chunk) & group_indices):
            self._attempt.report_lost(sender, "sender", f"its part did not come within {waited_s:.1f} s")
            self._open_sums.lose(sender)
        self._close_if_complete([chunk])

    # --- receiving ----------------------------------------------------------------------------------------------------

    async def wait_for_window(self, chunk: int, frame: UpwardFrame) -> None:
        """Hold back a sender for as long as its frame is too far ahead of this owner's first unfinished chunk.

        Sums are exempt, because they arrive in any order, and the windows of the owners below already bound their
        number. A frame for a chunk that this peer does not own waits until it inherits the chunk or has its result.
        """
        while chunk not in self._attempt.results:
            if chunk in self._queue:
                is_in_window = self._attempt.is_in_window(self._queue.position(chunk), self._queue.first_position)
                if is_in_window or isinstance(frame, wire.Sum):
                    return
            await self._attempt.changed.wait()

    async def receive(self, sender: int, chunk: int, frame: UpwardFrame) -> None:
        """Add a sender's frame to a chunk's sum, unless it is too late. Its bytes are not needed after this returns.

        Raises:
            ProtocolError: The frame is invalid, or this sender may not send it.
        """
        if chunk in self._attempt.results:
            return
        async with self._locks[chunk]:
            try:
                if chunk not in self._attempt.results:
                    scope = self._scope_indices(chunk) if chunk in self._open else frozenset[int]()
                    await self._attempt.jobs.run(self._add_frame, sender, chunk, frame, scope)
            finally:
                self._discard_if_finished(chunk)
                if self._is_complete(chunk):
                    self._close_if_complete([chunk])

    def _add_frame(self, sender: int, chunk: int, frame: UpwardFrame, scope: Set[int]) -> None:
        """Add a frame to a sum, perhaps in a thread. `scope` holds the sum's peers, and is empty if it has closed."""
        if isinstance(frame, wire.Sum):
            frame = self._inspect_sum(sender, frame)

        if not isinstance(frame, wire.Part):  # a group's sum, or a request that says that none will come
            self.branch_senders.receive(sender, chunk, frame, scope)
        elif sender not in self._attempt.plan.neighbours(self._attempt.index):
            raise ProtocolError("a single update from another group")
        elif not scope:
            return  # the part is too late
        elif self._attempt.kept is None:
            self._open_sums.add_part(chunk, sender, frame.data)
        else:
            self._open_sums.add_signed_part(chunk, verify_part(self._attempt.run, self._attempt.roster, sender, frame))

    def _inspect_sum(self, sender: int, group_sum: wire.Sum) -> wire.Sum | wire.GetReduced:
        """Return the sum if it passes the inspector's checks, and otherwise a mere request for the result.

        A wrong sum does not end its lane, because its sender would conclude that this owner had failed.
        """
        attempt = self._attempt
        try:
            if attempt.inspector is not None:
                attempt.inspector.check(group_sum, attempt.roster.peers[sender])
        except WrongMeanError:
            return wire.GetReduced(attempt.roster.round, attempt.roster.ballot, (group_sum.chunk,))
        return group_sum

    def expects_more_from(self, sender: int, received: set[int]) -> bool:
        """Return whether an open sum needs a frame from this sender, apart from the chunks in `received`."""
        return any(self._sends_here(sender, chunk) for chunk in self._open - received)

    def awaited(self) -> dict[int, float]:
        """Return the senders that owe a frame within the window, each with how long it may take to send its next one.

        The senders of sums have no such limit, because they may be waiting for other peers themselves.
        """
        attempt = self._attempt
        neighbours = attempt.plan.neighbours(attempt.index)
        frames = _STALL_FRAMES * attempt.plan.contenders(attempt.index)
        stall_s = _STALL_S + frames * attempt.run.vector_transfer_s / attempt.run.grid.chunks

        limits_s: dict[int, float] = {}
        for chunk in self._queue.front(attempt.window_chunks):
            if chunk not in self._open:
                continue
            for sender in self._missing(chunk):
                if self._sends_here(sender, chunk):
                    limits_s[sender] = stall_s if sender in neighbours else math.inf
        return limits_s

    def _sends_here(self, sender: int, chunk: int) -> bool:
        attempt = self._attempt
        return attempt.plan.upstream(sender, chunk, attempt.failed) == attempt.index

    def lose(self, index: int) -> None:
        """Stop waiting for a lost peer in all sums."""
        self._open_sums.lose(index)
        self.close_complete_sums()

    def on_result(self, chunk: int) -> None:
        """Drop everything that was kept for a chunk, now that it has its result."""
        self._open.discard(chunk)
        own_sum = self.sums.pop(chunk, None)
        if own_sum is not None:
            self._note_if_counted(own_sum)

        # While the lock is held, a thread may be writing to the sum. The lock's holder then discards it afterwards.
        lock = self._locks.pop(chunk, None)
        if lock is None or not lock.locked():
            self._discard_if_finished(chunk)

        self._queue.discard(chunk)
        self._wake_lane(chunk)  # it need not wait for this sum any more

    def _note_if_counted(self, own_sum: wire.Sum) -> None:
        """Let an auxiliary peer carry the quantisation error of its sum forward if the result includes that sum."""
        attempt = self._attempt
        residual = attempt.delivery.auxiliary_residual
        if residual is None:
            return
        in_sum = attempt.roster.contributors(own_sum.contributors)
        if not in_sum:
            return

        chunk = own_sum.chunk
        in_result = attempt.roster.contributors(attempt.results[chunk].contributors)
        if set(in_sum) <= set(in_result):
            residual.digests[chunk] = attempt.results.digest(chunk) or b""

    def _discard_if_finished(self, chunk: int) -> None:
        if chunk in self._attempt.results:
            self.branch_senders.discard(chunk)
            self._open_sums.discard(chunk)

    # --- closing sums -------------------------------------------------------------------------------------------------

    def close_complete_sums(self) -> None:
        """Start closing all sums from which nothing is missing."""
        self._close_if_complete(sorted(self._open))

    def _close_if_complete(self, chunks: Iterable[int]) -> None:
        """Start closing the complete sums among these chunks. There may be thousands, so a few tasks share them."""
        if self._attempt.is_closed:
            return
        self._to_check += chunks
        new_closers = min(len(self._to_check), self._attempt.jobs.at_once - self._closer_count)
        for _ in range(new_closers):
            self._closer_count += 1
            self.spawn(self._run_closer())

    async def _run_closer(self) -> None:
        yielder = Yielder()
        while self._to_check:
            chunk = self._to_check.popleft()
            if chunk not in self._open:
                continue
            async with self._locks[chunk]:
                # Closing a sum reopens it if this peer has meanwhile become the root's owner.
                while self._is_complete(chunk):
                    await self._close(chunk)
            await yielder.after(self._attempt.run.grid.length(chunk))
        self._closer_count -= 1

    def _is_complete(self, chunk: int) -> bool:
        """Return whether an open sum is complete. The caller must hold the chunk's lock.

        This first counts the frames that `BranchSenders` has held back and that are now due.
        """
        if chunk not in self._open or self._attempt.delivery.is_committed or self._attempt.is_closed:
            return False  # a committed round needs no more sums
        self.branch_senders.count_deferred(chunk, self._scope_indices(chunk))
        return not self._missing(chunk)

    def _missing(self, chunk: int) -> Set[int]:
        """Return the other peers for which an open sum is waiting."""
        return self._open_sums.waits_for(chunk, self._scope_indices(chunk)) - {self._attempt.index}

    async def _close(self, chunk: int) -> None:
        attempt = self._attempt
        self._open.discard(chunk)
        self._closing[chunk] = self._scope(chunk)
        await attempt.jobs.run(self._add_own_and_finish, chunk)
        closed_group = self._closing.pop(chunk).group

        self._discard_if_finished(chunk)
        if chunk in self.sums and closed_group is not attempt.plan.root and self._is_root_owner(chunk):
            self.open_chunks([chunk])  # the owner above failed while the thread was working
        attempt.changed.fire()

    def _scope(self, chunk: int) -> Scope:
        """Return the largest group in which this peer owns a chunk.

        The scope grows as other owners fail, but it is frozen while a thread closes the sum.
        """
        scope = self._closing.get(chunk)
        if scope is None:
            scope = self._attempt.plan.scope(self._attempt.index, chunk, self._attempt.failed)
        assert scope is not None
        return scope

    def _scope_indices(self, chunk: int) -> frozenset[int]:
        """Return the peers whose updates belong in this peer's sum of a chunk."""
        return self._scope(chunk).group.indices

    def _is_root_owner(self, chunk: int) -> bool:
        return self._scope(chunk).group is self._attempt.plan.root

    # --- computing means, perhaps in a thread -------------------------------------------------------------------------

    def _add_own_and_finish(self, chunk: int) -> None:
        attempt = self._attempt
        if attempt.delivery.is_committed:
            return  # after the commit, the update's memory belongs to the next round

        # If this peer has sent a sum up before, its own part is already in that.
        contribution = attempt.delivery.contribution
        if contribution is not None and chunk not in self.sums:
            if attempt.kept is None:
                self._open_sums.add_own(chunk, attempt.index, contribution.x_N[attempt.run.grid.bounds(chunk)])
            else:
                own_part = attempt.kept.sign_part(chunk, attempt.delivery.encode_part(chunk))
                self._open_sums.add_own_signed_part(chunk, own_part)
        self._finish(chunk)

    def _finish(self, chunk: int) -> None:
        """Turn a complete sum into the chunk's result, or into a sum for the owner above."""
        if self._is_root_owner(chunk):
            self._compute_result(chunk)
        else:
            self._pass_up(chunk)

    def _compute_result(self, chunk: int) -> None:
        """Compute, sign and store a chunk's result, as the root's owner."""
        attempt = self._attempt
        closed = self._open_sums.take(chunk, attempt.index, goes_up=False)
        has_little_weight = lacks_weight(attempt.run, attempt.roster, closed.counted)
        arrived = b""
        # The result goes to every region, so a mean of too few members is replaced by an empty one too.
        if has_little_weight or not attempt.roster.may_cross(closed.counted, attempt.run.min_members):
            arrived = attempt.roster.bitmap(closed.counted)
            closed = ClosedSum(frozenset(), np.zeros_like(closed.values_n))

        residual = attempt.delivery.auxiliary_residual
        closed, data = self._limit_and_encode(chunk, closed, attempt.run.result_codec, residual)
        self._open_sums.recycle(closed.values_n)
        result = wire.ChunkResult(chunk, attempt.roster.bitmap(closed.counted), memoryview(data))
        result = self._sign(result, closed.derivation, closed.updates, arrived)

        known_digest = b""
        if result.made is not None:  # signing has already hashed the bytes
            known_digest = wire.decode(result.made.payload, wire.MeanMade).digest
        digest = attempt.results.put(result, known_digest)

        # The quantisation error is carried forward only if this very result is committed.
        if attempt.index in closed.counted:
            attempt.delivery.note_mean(chunk, digest)
        elif residual is not None and closed.counted:
            residual.digests[chunk] = digest

    def _pass_up(self, chunk: int) -> None:
        """Quantise the group's mean of a chunk and queue it for the owner above, as an owner below the root."""
        attempt = self._attempt
        closed = self._open_sums.take(chunk, attempt.index, goes_up=True)
        residual = attempt.delivery.auxiliary_residual
        closed, data = self._limit_and_encode(chunk, closed, attempt.run.codec, residual)

        length = closed.length
        if attempt.run.is_guarded:
            if residual is not None:
                # Owners refuse a sum that exceeds its stated length, and the residual may have lengthened this one.
                length = max(length, float(np.linalg.norm(closed.values_n)))
            length = stated_length(attempt.run.codec, closed.values_n, data, length)

        if attempt.index in closed.counted:
            attempt.delivery.note_mean(chunk, attempt.roster.bitmap(closed.counted))
        self._open_sums.recycle(closed.values_n)
        group_sum = wire.Sum(chunk, attempt.roster.bitmap(closed.counted), memoryview(data), length)
        self._queue_sum(group_sum, closed.derivation, closed.updates)

    def _limit_and_encode(
        self, chunk: int, closed: ClosedSum, codec: Codec, residual: AuxiliaryResidual | None
    ) -> tuple[ClosedSum, Encoded]:
        """Bring a mean within the round's limits, and return it together with its encoding."""
        inspector = self._attempt.inspector
        if inspector is None or inspector.limits is None:
            return closed, self._encode(chunk, closed, codec)

        closed = inspector.apply_limits(chunk, closed, residual, self._share_of_result(chunk, closed), codec)
        try:
            return closed, self._encode(chunk, closed, codec)
        except ValueError:
            # The parts were checked, so a NaN is this machine's own fault. The signed empty mean tells the others.
            return closed, b""

    def _encode(self, chunk: int, closed: ClosedSum, codec: Codec) -> Encoded:
        """Encode a mean, and keep the quantisation error if this peer has a residual that can carry it."""
        delivery = self._attempt.delivery
        if self._attempt.index in closed.counted:
            return delivery.encode_mean(chunk, closed.values_n, closed.error_factor, codec)
        if delivery.auxiliary_residual is not None and closed.counted:
            return delivery.auxiliary_residual.encode(
                chunk, closed.values_n, codec, self._share_of_result(chunk, closed)
            )
        return codec.encode(closed.values_n)

    def _share_of_result(self, chunk: int, closed: ClosedSum) -> float:
        """Return the weight that this peer's mean will have in the chunk's result, between 0 and 1."""
        weights = self._attempt.roster.weights
        weight = sum(weights[index] for index in closed.counted)
        if not weight or self._is_root_owner(chunk):
            return 1.0
        return weight / sum(weights)

    def _sign[M: (wire.ChunkResult, wire.Sum)](
        self, mean: M, derivation: Derivation, updates: GuardedSum | None, arrived: bytes = b""
    ) -> M:
        """Return a mean with this peer's signed statement, and keep its inputs if voters may ask for them."""
        inspector = self._attempt.inspector
        if inspector is None:
            return mean
        kept = self._attempt.kept
        inputs = b"" if kept is None else kept.keep_mean(mean.chunk, derivation, is_sum=isinstance(mean, wire.Sum))
        return inspector.sign(inspector.attach_products(mean, updates), inputs, arrived)

    # --- sending sums up ----------------------------------------------------------------------------------------------

    def notify_when_summed(self, chunk: int, outbox: asyncio.Queue[int]) -> None:
        """Put the chunk's number into a lane's queue once, as soon as its sum is ready or its result has arrived."""
        if chunk in self.sums or chunk in self._attempt.results:
            outbox.put_nowait(chunk)
        else:
            self._outboxes[chunk] = outbox

    def members_behind(self, group_sum: wire.Sum) -> int:
        """Return the number of members among which a sum hides each update, by which the gate judges it."""
        return self._attempt.roster.members_in(group_sum.contributors)

    def _queue_sum(self, group_sum: wire.Sum, derivation: Derivation, updates: GuardedSum | None = None) -> None:
        """Sign a sum, and hand it to the lane to the chunk's owner above."""
        on_loop(self._store_sum, self._sign(group_sum, derivation, updates))

    def _store_sum(self, group_sum: wire.Sum) -> None:
        if group_sum.chunk not in self._attempt.results:
            self.sums[group_sum.chunk] = group_sum
        self._wake_lane(group_sum.chunk)

    def _wake_lane(self, chunk: int) -> None:
        outbox = self._outboxes.pop(chunk, None)
        if outbox is not None:
            outbox.put_nowait(chunk)


def _failed_own_check(own_sum: wire.Sum) -> bool:
    """Return whether this peer found its own sum to be wrong when it signed it."""
    return own_sum.made is not None and is_proof(wire.decode(own_sum.made.payload, wire.MeanMade))

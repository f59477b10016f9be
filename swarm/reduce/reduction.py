"""Runs one peer's all-reduce in one attempt, in which owners average the chunks and all peers receive the same bytes.

A *part* is one chunk of one peer's update, a *sum* is a group's mean of a chunk, and a *result* is its final mean. The
plan (`plan.py`) arranges the peers in a tree of groups, and says which peer owns which chunk in each. A peer opens a
stream, called a *lane*, to each owner that gets its parts or sums, and receives the results on the same lane. As an
owner, it also serves the lanes that others open.

Parts are quantised when they are sent and summed as they arrive, until the chunk is complete or its deadline passes.
An owner below the root quantises its group's mean once, and sends it up as a `Sum`. The root's owner quantises the
overall mean once, and those bytes travel back down unchanged. A peer without an update sends `GetReduced` instead of
parts, which only requests the results.

When an owner fails, or one of its results is refused (`inspector.py`), its unfinished chunks go to its *heir*, the next
owner in the group's order. The heir first asks its group for results that the failed owner may already have sent, and
recomputes only the remainder. Two peers can nevertheless end up with different results for a chunk. This is safe,
because no peer acts on a result before the round's proposal has named its digest, and a peer that holds another result
then fetches the right one (`swarm.round.attempts.shared_steps`).
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Coroutine, Generator, Iterable
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from functools import partial

from swarm import events
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.shared_encodings import SharedEncodings
from swarm.net.tasks import Signal, spawn
from swarm.net.transport import StreamLostError
from swarm.reduce.arrivals import Arrivals
from swarm.reduce.attempt import Attempt, ChunkResults, UpwardFrame, check_requested
from swarm.reduce.deadline_factory import deadline_rule
from swarm.reduce.delivery import Delivery
from swarm.reduce.exchange import exchange
from swarm.reduce.inspector import Inspector
from swarm.reduce.kept_inputs import KeptInputs
from swarm.reduce.open_sums import OpenSums
from swarm.reduce.opposed_results import OpposedResults
from swarm.reduce.owner import Owner
from swarm.reduce.pacing import LanePacer
from swarm.reduce.plan import ReducePlan
from swarm.reduce.silence import SilenceDetector
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.threads import JobGroup, Yielder

_CONNECT_LIMIT_S = 5.0
_PROBE_LIMIT_S = 2.0
_SILENT_REASON = "it has fallen silent"
_MISSING_REASON = "it has dropped out of the secure sum"

_Upstreams = dict[int, int | None]
"""For each chunk, the owner to which this peer sends its part or sum, or None if it computes the result itself."""


class PlainSums:
    """The way in which an attempt adds up updates without secure aggregation: owners can read the parts.

    `Reduction` leaves to this class everything that secure aggregation does differently, and `MaskedSums` overrides it.
    """

    def __init__(self, delivery: Delivery, open_sums: OpenSums) -> None:
        self.delivery = delivery
        self._open_sums = open_sums

    def create_owner(self, attempt: Attempt) -> Owner:
        """Create the `Owner` that handles this peer's chunks."""
        return Owner(attempt, self._open_sums)

    def recovery_s(self, attempt: Attempt) -> float:
        """Return the value for `Attempt.recovery_s`."""
        return 0.0

    def begin(self, abandon: Callable[[str], None], drop_peer: Callable[[int], None]) -> None:
        """Prepare for the all-reduce.

        Sums that can fail as a whole report this by calling `abandon` with a reason. They call `drop_peer` with each
        peer that they continue without, although this peer may not have lost it.
        """

    def lane(self, stream: AuditedStream, index: int) -> AbstractContextManager[AuditedStream]:
        """Wrap the stream that carries parts and results to or from another peer."""
        return nullcontext(stream)

    async def agree_on_loss(self, owner: int, reason: str) -> None:
        """Wait until the chunks of an owner that this peer has lost may go to its heirs, which is at once."""

    def continue_without(self, index: int, reason: str) -> bool:
        """Handle the loss of a peer, and return whether the sums can continue. If not, they fail with this reason."""
        return True

    def end_attempt(self) -> None:
        """Note that this peer's attempt has ended, although its lanes stay open for slower peers."""

    def close(self) -> None:
        """Free all memory, once the attempt has ended and the residual has been updated."""
        self.delivery.close()
        self._open_sums.close()


class Reduction:
    """One peer's part in the all-reduce of one attempt.

    The round awaits `run`, and meanwhile passes the lanes that other peers open to `serve`. Slower peers may need this
    peer's results after `run` has returned, so the lanes stay open until `close`.
    """

    def __init__(
        self,
        *,
        run: Run,
        roster: Roster,
        plan: ReducePlan,
        caller: Caller,
        gate: Gate,
        sums: PlainSums,
        store: ChunkStore,
        limit_s: float,
        sink: events.Sink,
        inspector: Inspector | None = None,
        kept: KeptInputs | None = None,
        opposed_results: OpposedResults | None = None,
    ) -> None:
        self.roster = roster
        self.plan = plan
        self.inspector = inspector
        self.index = roster.index[caller.peer_id]
        """This peer's index in the roster."""
        self.limit_s = limit_s
        self.sums = sums
        self.delivery = sums.delivery
        self.results = ChunkResults(run, roster, store, self._on_result)

        self._caller = caller
        self._chunks = run.grid.chunks
        self._changed = Signal()
        self._encoded_results = SharedEncodings()
        self._deadline_rule = deadline_rule(run)
        self._silence = SilenceDetector(caller, roster.undialable, self._on_silent)
        self._attempt = Attempt(
            run=run,
            roster=roster,
            plan=plan,
            index=self.index,
            gate=gate,
            delivery=self.delivery,
            results=self.results,
            limit_s=limit_s,
            sink=sink,
            changed=self._changed,
            jobs=JobGroup(run.grid.length(0)),
            inspector=inspector,
            kept=kept,
            opposed_results=opposed_results,
            parts_pacer=LanePacer(self._deadline_rule.max_stall_s),
            on_heard=self._silence.heard,
        )
        self._attempt.recovery_s = sums.recovery_s(self._attempt)

        self._lane_timeouts: dict[int, set[asyncio.Timeout]] = {}
        """The timeouts of this peer's open lanes, by the owner at their other end."""
        self._silent: set[int] = set()
        self._dropped: set[int] = set()
        """The peers that the sums continue without, whether or not their lanes still work."""
        self._is_abandoned = False
        self.arrivals = Arrivals(self._attempt)

        self._owner = sums.create_owner(self._attempt)
        self._owner.branch_senders.on_suspect = self._on_suspect
        self._owner.spawn = self._spawn
        self._suspected: set[int] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._errors: list[BaseException] = []
        self._received: dict[int, set[int]] = {}
        """The chunks that each peer has sent. None may come twice, since a peer that loses a lane turns to the heir."""
        self._served_lanes = Counter[int]()
        """For each peer that has opened a lane here, the number of its lanes that are still open."""

    # --- life cycle ---------------------------------------------------------------------------------------------------

    @property
    def failed_owners(self) -> frozenset[PeerId]:
        """The owners that this peer has given up on."""
        return frozenset(self.roster.peers[index] for index in self._attempt.failed)

    @property
    def recovery_s(self) -> float:
        """The time that the all-reduce may need beyond its deadline, if peers drop out of a secure sum."""
        return self._attempt.recovery_s

    async def run(self) -> None:
        """Take part in the all-reduce until this peer has a result for every chunk.

        Raises:
            StreamLostError: Every possible owner of a chunk has failed.
            ProtocolError: The attempt was abandoned, or this peer leads it and has computed a wrong result.
        """
        self.sums.begin(self._abandon, self._drop_peer)
        if self._is_abandoned:
            raise self._errors[0]
        self._spawn(self._deadline_rule.watch(self._silence, self._review_awaited))
        self._route_all_chunks()

        while not self.results.are_complete:
            if self._errors:
                raise self._errors[0]
            self._end_if_leader_is_wrong()
            await self._changed.wait()
        self._end_if_leader_is_wrong()

    def _end_if_leader_is_wrong(self) -> None:
        """End the attempt if this peer leads it and has computed a wrong result, which it cannot propose.

        The next attempt's roster gives its chunks to other peers.
        """
        is_leader = self.roster.peers[self.index] == self.roster.ballot.leader
        if is_leader and self.inspector is not None and self.inspector.own_fault:
            raise ProtocolError(f"this leader's own result {self.inspector.own_fault}")

    def commit(self) -> None:
        """Stop adding to sums, because the round is committed or this peer's update is being replaced.

        On return, no thread reads that update or changes its rounding errors.
        """
        self.delivery.is_committed = True
        self._attempt.jobs.join()

    def close(self) -> None:
        """End all tasks and streams of this attempt, including the lanes that other peers opened, and free memory."""
        self._attempt.is_closed = True  # a cancelled task may take one more step
        self._cancel_tasks()
        # Wait for the worker threads before freeing the buffers that they use.
        self._attempt.jobs.close()
        self.sums.close()
        self._encoded_results.clear()
        self.results.release()

    def _abandon(self, reason: str) -> None:
        """End the attempt and all its lanes, so that `run` raises ProtocolError with this reason."""
        self._is_abandoned = True
        self._fail(ProtocolError(reason))
        self._cancel_tasks()

    def _on_result(self, chunk: int) -> None:
        self._owner.on_result(chunk)
        self._changed.fire()

    # --- lanes that this peer opens -----------------------------------------------------------------------------------

    def _route_all_chunks(self) -> None:
        """Open a lane to the first owner of each chunk, and start summing the chunks that this peer owns."""
        upstreams = self._find_upstreams(range(self._chunks))
        if upstreams is None:
            return
        own_chunks = self._open_sums_and_lanes(upstreams)
        if own_chunks:
            self._spawn(self._owner.close_by_deadline(own_chunks))
        self._changed.fire()

    def _route_to_heirs(self, chunks: Iterable[int]) -> None:
        """Send the chunks of a failed owner to their heirs, and take over those that this peer inherits."""
        upstreams = self._find_upstreams(chunks)
        if upstreams is None:
            return
        self._report_takeovers(upstreams)
        own_chunks = self._open_sums_and_lanes(upstreams)
        if own_chunks:
            self._spawn(self._take_over(own_chunks))
        self._owner.close_complete_sums()  # this peer may have become the root's owner of chunks that it was summing
        self._changed.fire()

    def _find_upstreams(self, chunks: Iterable[int]) -> _Upstreams | None:
        """Return where these chunks go from here. If one has no owner left, fail the attempt and return None."""
        try:
            return {chunk: self._attempt.upstream(chunk) for chunk in chunks}
        except LookupError as error:
            self._fail(StreamLostError(str(error)))
            return None

    def _open_sums_and_lanes(self, upstreams: _Upstreams) -> list[int]:
        """Open this peer's sums and its lanes to other owners, and return the chunks that have got a new sum."""
        own_chunks = [chunk for chunk, upstream in upstreams.items() if self._needs_new_sum(chunk, upstream)]
        self._owner.open_chunks(own_chunks)

        chunks_by_owner: dict[int, list[int]] = {}
        for chunk, upstream in upstreams.items():
            if upstream is not None:
                chunks_by_owner.setdefault(upstream, []).append(chunk)
        for owner, lane_chunks in chunks_by_owner.items():
            self._spawn(self._run_lane(owner, lane_chunks))
        return own_chunks

    def _report_takeovers(self, upstreams: _Upstreams) -> None:
        chunks_by_heir: dict[PeerId, list[int]] = {}
        for chunk, upstream in upstreams.items():
            heir_index = self.index if upstream is None else upstream
            chunks_by_heir.setdefault(self.roster.peers[heir_index], []).append(chunk)
        for heir, chunks in chunks_by_heir.items():
            event = events.ChunkTakenOver(round=self.roster.round, chunk=chunks[0], owner=heir, chunks=len(chunks))
            self._attempt.sink(event)

    def _needs_new_sum(self, chunk: int, upstream: int | None) -> bool:
        """Return whether this peer owns a chunk, and has to open a sum for it."""
        if self._owner.is_open(chunk):
            return False
        if upstream is not None and self._owner.has_sum(chunk):
            return False  # its finished sum only has to go to another owner
        return self.plan.scope(self.index, chunk, self._attempt.failed) is not None

    async def _run_lane(self, owner: int, chunks: list[int]) -> None:
        """Exchange `chunks` with one owner. If it fails, send those that have no result yet to their next owners."""
        failure = await self._exchange_with(owner, chunks)
        if self._is_abandoned or self._attempt.is_closed:
            return  # a task group drops a cancellation that coincides with the error of a broken lane
        if not failure or all(chunk in self.results for chunk in chunks):
            return

        reason = f"{self.roster.peers[owner]}: {failure}"
        await self.sums.agree_on_loss(owner, reason)
        if owner not in self._attempt.failed:
            self._attempt.failed.add(owner)
            self._attempt.report_lost(owner, "owner", failure)
            if not self.sums.continue_without(owner, reason):
                return
            self._owner.lose(owner)
        if not self._is_abandoned:
            self._route_to_heirs(chunk for chunk in chunks if chunk not in self.results)

    async def _exchange_with(self, owner: int, chunks: list[int]) -> str | None:
        """Open a lane to an owner and exchange `chunks` on it. Return the reason if that fails."""
        stream: AuditedStream | None = None
        opening = wire.OpenReduce(self.roster.round, self.roster.ballot)
        # The root's owner closes its chunks by its own deadline. One more level allows for the way there and back.
        limit_s = self._attempt.closes_after_s(self.plan.depth)
        try:
            connect_s = min(_CONNECT_LIMIT_S, self._attempt.limit_s)
            stream = await self._caller.open_bulk(self.roster.peers[owner], opening, connect_s)
            stream.send_timeout_s = self._deadline_rule.send_timeout_s

            async with asyncio.timeout(limit_s) as timeout:
                with self._watching_lane(owner, timeout), self.sums.lane(stream, owner) as lane:
                    await exchange(self._attempt, self._owner, lane, chunks)
        except TimeoutError:
            return _SILENT_REASON if owner in self._silent else f"no result within {limit_s:.1f} s"
        except (StreamLostError, ProtocolError) as error:
            return str(error)
        finally:
            if stream is not None:
                stream.close()
        return None

    @contextmanager
    def _watching_lane(self, owner: int, timeout: asyncio.Timeout) -> Generator[None]:
        """Register a lane's timeout, so that the lane can be ended early if its owner falls silent or is dropped."""
        timeouts = self._lane_timeouts.setdefault(owner, set())
        timeouts.add(timeout)
        if owner in self._dropped:  # while this lane was being opened
            self._time_out_lanes(owner)
        try:
            yield
        finally:
            timeouts.discard(timeout)
            # `_time_out_lanes` may have removed this set, and a later lane may have registered a new one.
            if not timeouts and self._lane_timeouts.get(owner) is timeouts:
                del self._lane_timeouts[owner]

    async def _take_over(self, chunks: list[int]) -> None:
        """Take over the chunks of failed owners, asking the neighbours for existing results before computing any."""
        request = wire.GetReduced(self.roster.round, self.roster.ballot, tuple(chunks))
        neighbours = self.plan.neighbours(self.index) - self._attempt.failed - {self.index}
        async with asyncio.TaskGroup() as group:
            for index in sorted(neighbours):
                if self.roster.participants[index].dialable:
                    group.create_task(self._fetch_existing_results(self.roster.peers[index], request))
        await self._owner.close_by_deadline(chunks)

    async def _fetch_existing_results(self, peer: PeerId, request: wire.GetReduced) -> None:
        """Adopt the requested results that a peer already has. Errors only mean that the chunks are averaged again."""
        yielder = Yielder()
        with suppress(StreamLostError, ProtocolError, TimeoutError):
            async with asyncio.timeout(_PROBE_LIMIT_S):
                stream = await self._caller.open_bulk(peer, request, _PROBE_LIMIT_S)
                with closing(stream):
                    for chunk in request.chunks:
                        answer = await stream.receive(wire.ChunkResult | wire.Missing, self._attempt.part_limit_bytes)
                        if isinstance(answer, wire.ChunkResult):
                            check_requested(answer, {chunk})
                            await self._attempt.adopt(answer, peer)
                        await yielder.after(self._attempt.run.grid.length(chunk))

    # --- lanes that other peers open ----------------------------------------------------------------------------------

    async def serve(self, stream: AuditedStream) -> None:
        """Serve a lane as its owner, receiving parts and sums and sending results until the sender closes it or fails.

        Raises:
            ProtocolError: The sender broke the protocol. The caller must close the stream.
        """
        sender = self.roster.index.get(stream.remote)
        if sender is None:
            raise ProtocolError("a lane from a peer that is not in the roster")
        if self._is_abandoned:
            return  # the end of the stream tells the sender at once that no results will come
        stream.send_timeout_s = self._deadline_rule.send_timeout_s
        with self.sums.lane(stream, sender) as lane:
            lane.shared_results = self._encoded_results
            await self._serve_lane(lane, sender)

    async def _serve_lane(self, stream: AuditedStream, sender: int) -> None:
        serving_task = asyncio.current_task()
        assert serving_task is not None
        self._tasks.add(serving_task)

        ready: asyncio.Queue[int] = asyncio.Queue()
        sending_task = spawn(self._tasks, self._send_results(stream, ready))
        on_this_lane: set[int] = set()
        on_any_lane = self._received.setdefault(sender, set())
        self._served_lanes[sender] += 1
        yielder = Yielder()
        try:
            while True:
                # The frame borrows the stream's buffer, so it must be summed or copied before the next `receive`.
                frame = await stream.receive(UpwardFrame, self._attempt.part_limit_bytes)
                self._silence.heard(stream.remote)
                chunks = frame.chunks if isinstance(frame, wire.GetReduced) else (frame.chunk,)
                for chunk in chunks:
                    if not 0 <= chunk < self._chunks or chunk in on_any_lane:
                        raise ProtocolError(f"a part for chunk {chunk}, which does not exist or was sent before")
                    on_this_lane.add(chunk)
                    on_any_lane.add(chunk)

                    with self.arrivals.receiving(sender, chunk, frame):
                        await self._owner.wait_for_window(chunk, frame)
                    await self._owner.receive(sender, chunk, frame)
                    self.results.notify_when_ready(chunk, ready)
                    await yielder.after(self._attempt.run.grid.length(chunk))
        except StreamLostError:
            # A sender that has finished this lane may still owe parts on another, for the chunks of an owner that has
            # failed since.
            owes_parts = partial(self._owner.expects_more_from, sender, on_this_lane)
            left_early = any(chunk not in self.results for chunk in on_this_lane)
            if left_early or self._deadline_rule.gives_up_on_sender(owes_parts):
                self._lose_sender(sender)
        except ProtocolError:
            self._lose_sender(sender)
            raise
        finally:
            self._tasks.discard(serving_task)
            sending_task.cancel()
            self._served_lanes[sender] -= 1
            if sender in self._suspected:
                self._changed.fire()

    async def _send_results(self, stream: AuditedStream, ready: asyncio.Queue[int]) -> None:
        """Send the result of each chunk that appears in `ready`, until the lane ends."""
        attempt = self._attempt
        chunk_count = self._owner.unfinished
        rate_bps = attempt.lane_rate_bps(self.roster.index[stream.remote], chunk_count)
        yielder = Yielder()
        with suppress(StreamLostError), attempt.results_pacer.lane(stream, chunk_count, rate_bps) as lane:
            while True:
                result = self.results[await ready.get()]
                await lane.wait_for_turn()
                await self.send_result(stream, result)
                lane.mark_sent()
                await yielder.after(attempt.run.grid.length(result.chunk))

    async def send_result(self, stream: AuditedStream, result: wire.ChunkResult) -> None:
        """Send one result if the gate allows it to go to that peer, and close the stream otherwise."""
        permit = self._attempt.request_permit(self.roster.members_in(result.contributors), stream.remote)
        if isinstance(permit, Denied):
            stream.close()
        else:
            await stream.send(result, permit)

    # --- slow and dead peers ------------------------------------------------------------------------------------------

    def _lose_sender(self, sender: int, reason: str = "its stream ended early") -> None:
        self._attempt.report_lost(sender, "sender", reason)
        if self.sums.continue_without(sender, f"{self.roster.peers[sender]} left before its results were there"):
            self._owner.lose(sender)

    def _review_awaited(self) -> dict[PeerId, float]:
        """Give up on stragglers, and return the peers to watch, each with how long it may send no part or result."""
        awaited_senders = self._owner.awaited()
        for sender in self.arrivals.find_stragglers(awaited_senders.keys()):
            self._lose_sender(sender, "its link is too slow")

        if self.arrivals.is_holding_up():
            self._abandon("this peer's link is too slow, so it leaves its chunks to others")
            return {}

        # An owner that answers probes has no limit, because it may be waiting for other peers.
        awaited_owners = dict.fromkeys(self._lane_timeouts, math.inf)
        limits_s = awaited_owners | awaited_senders
        return {self.roster.peers[index]: limit_s for index, limit_s in limits_s.items()}

    def _on_silent(self, peer: PeerId) -> None:
        """Stop waiting for a silent peer's parts, and time out the lanes to it, which moves its chunks to the heirs."""
        index = self.roster.index[peer]
        self._silent.add(index)
        self._time_out_lanes(index)
        if index in self._owner.awaited():
            self._lose_sender(index, _SILENT_REASON)

    def _drop_peer(self, index: int) -> None:
        """Stop waiting for a peer's parts, and end the lanes to it, which moves its chunks to the heirs."""
        is_owner = index in self.plan.leaf_owners(self.index, self._attempt.failed)
        self._attempt.report_lost(index, "owner" if is_owner else "sender", _MISSING_REASON)
        self._dropped.add(index)
        self._attempt.failed.add(index)
        self._time_out_lanes(index)
        self._owner.lose(index)
        self._changed.fire()

    def _time_out_lanes(self, owner: int) -> None:
        for timeout in self._lane_timeouts.pop(owner, ()):
            if not timeout.expired():
                timeout.reschedule(monotonic_s())

    def _on_suspect(self, owner: int) -> None:
        """Probe, only once, an owner in another group whose heir has sent a sum in its place."""
        if owner not in self._suspected:
            self._suspected.add(owner)
            self._spawn(self._lose_if_dead(owner))
            if self._attempt.run.masks_in_groups:
                self._spawn(self._lose_if_dropped(owner))

    async def _lose_if_dead(self, owner: int) -> None:
        """Probe an owner whose heir has sent a sum. If it died before opening a lane here, no stream would show it."""
        try:
            peer = self.roster.peers[owner]
            await self._caller.ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _PROBE_LIMIT_S)
        except StreamLostError, ProtocolError:
            self._attempt.report_lost(owner, "owner", "another peer speaks for it, and it does not answer")
            self._owner.lose(owner)

    async def _lose_if_dropped(self, owner: int) -> None:
        """Give up on an owner whose heir has sent a sum, as soon as it has no lane here.

        An owner that its masking group has dropped ends its lanes, but still answers probes.
        """
        if owner not in self._served_lanes:
            await asyncio.sleep(self._attempt.answer_limit_s)  # it may only have begun late, and the heir may lie
        while self._served_lanes[owner]:
            await self._changed.wait()
        if not self.results.are_complete:
            self._attempt.report_lost(owner, "owner", "another peer speaks for it, and it has left the secure sum")
            self._owner.lose(owner)

    # --- tasks --------------------------------------------------------------------------------------------------------

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        """Start a task that is cancelled with the attempt, and whose error `run` raises."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        self._errors.append(error)
        self._changed.fire()

    def _cancel_tasks(self) -> None:
        for task in list(self._tasks):
            if task is not asyncio.current_task():
                task.cancel()

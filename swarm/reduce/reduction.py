"""The chunk-owner all-reduce of one attempt: every chunk is averaged by its owners, and all peers get the same bytes.

The roster's plan (`plan.py`) says which peer owns which chunk, and where each part goes. A peer opens a *lane* to each
owner of its parts or sums, and receives the results on the same stream. As an owner it serves the lanes that other
peers open. Parts are quantised when they are sent, and summed as they arrive. An owner adds its own part unquantised.
An owner below the root quantises its group's mean once and sends it on as a `Sum`. The root's owner quantises the mean
of all once, and those bytes come back down verbatim. A chunk counts the parts that arrive before its deadline. A peer
that gives nothing sends `GetReduced` instead of parts, which only asks for the results.

When an owner fails, or a result of it is refused (`inspector.py`), its unfinished chunks go to its heir, the next owner
in the group's order. The heir first asks the group for results that the failed owner may have sent. It reduces only the
chunks without such a result. Two peers may still end with different results of one chunk. No peer acts on a result
before the round's proposal has named its digest. Peers with another result then fetch the right one by its digest
(`swarm.round.shared_steps`).
"""

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AbstractContextManager, closing, nullcontext, suppress

from swarm import events
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.tasks import Signal, spawn
from swarm.net.transport import StreamLostError
from swarm.reduce.attempt import Arrivals, Attempt, ChunkResults, check_requested
from swarm.reduce.delivery import Delivery
from swarm.reduce.exchange import exchange
from swarm.reduce.inspector import Inspector
from swarm.reduce.open_sums import OpenSums
from swarm.reduce.owner import Given, Owner
from swarm.reduce.pacing import LanePacer, SilenceDetector
from swarm.reduce.plan import ReducePlan
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.turns import Jobs, Turns

_CONNECT_LIMIT_S = 5.0
_PROBE_LIMIT_S = 2.0
_PACE_LIMIT_S = 5.0
"""How long a lane may wait for another that does not move, in runs that watch for silent peers."""
_SILENT = "it has fallen silent"


class PlainSums:
    """One attempt's sums in the open: owners read the parts that they add. `MaskedSums` has the same methods."""

    def __init__(self, delivery: Delivery, open_sums: OpenSums) -> None:
        self.delivery = delivery
        self._open_sums = open_sums

    def owner(self, attempt: Attempt) -> Owner:
        return Owner(attempt, self._open_sums)

    def begin(self, abandon: Callable[[str], None]) -> None:
        """Called when the reduction begins. Sums that can fail as a whole call `abandon` with a reason when they do."""

    def lane(self, stream: AuditedStream, participant: int) -> AbstractContextManager[AuditedStream]:
        """The stream on which parts and results go to or from a seat."""
        return nullcontext(stream)

    def go_on_without(self, lost: str) -> bool:
        """Whether the sums can go on without a lost peer. If not, they fail with `lost` as the reason."""
        return True

    def close(self) -> None:
        """Called when the attempt has ended and is settled."""
        self.delivery.close()
        self._open_sums.close()


class Reduction:
    """One peer's part in one attempt's all-reduce."""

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
    ) -> None:
        self.roster = roster
        self.plan = plan
        self.inspector = inspector
        self.index = roster.index[caller.peer_id]
        self.limit_s = limit_s
        self.sums = sums
        self.delivery = sums.delivery
        self.results = ChunkResults(run, roster, store, self._settled)
        self._caller = caller
        self._chunks = run.grid.chunks
        self._changed = Signal()
        self._watches = run.charter.deadlines.are_scaled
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
            jobs=Jobs(run.grid.length(0)),
            inspector=inspector,
        )
        self._silence = SilenceDetector(caller, roster.undialable, self._give_up)
        if self._watches:
            self._attempt.heard = self._silence.heard
            self._attempt.parts_pace = LanePacer(_PACE_LIMIT_S)
        self._exchanges: dict[int, set[asyncio.Timeout]] = {}
        """Timeouts of the lanes to each owner above, by the owner's seat."""
        self._silent: set[int] = set()
        self.arrivals = Arrivals(self._attempt)
        self._owner = sums.owner(self._attempt)
        self._owner.speakers.on_doubt = self._doubt
        self._owner.spawn = self._spawn
        self._doubted: set[int] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._errors: list[BaseException] = []
        self._given: dict[int, set[int]] = {}
        """Chunks that came from a seat. After a lost lane a peer goes to the next owner, so no chunk comes twice."""

    async def run(self) -> None:
        """Takes part until this peer holds a result for every chunk. Raises StreamLostError if no owner is left."""
        self.sums.begin(self._abandon)
        if self._watches:
            self._spawn(self._silence.watch(self._awaited, self._attempt.run.beat_s))
        self._assign(range(self._chunks), is_takeover=False)
        while not self.results.are_complete:
            if self._errors:
                raise self._errors[0]
            self._end_if_leader_is_wrong()
            await self._changed.wait()
        self._end_if_leader_is_wrong()

    def _end_if_leader_is_wrong(self) -> None:
        """A leader cannot propose its own wrong result. The next attempt's roster gives its chunks to others."""
        is_leader = self.roster.peers[self.index] == self.roster.ballot.leader
        if is_leader and self.inspector is not None and self.inspector.own_fault:
            raise ProtocolError(f"this leader's own result {self.inspector.own_fault}")

    def commit(self) -> None:
        """Notes that the round is committed. No thread reads this peer's update afterwards, or changes its losses."""
        self.delivery.is_over = True
        self._attempt.jobs.join()

    def close(self) -> None:
        """Ends all tasks and streams of this attempt, including lanes that other peers opened."""
        self._attempt.is_closed = True  # a cancelled task may take one more step
        self._stop()
        self._attempt.jobs.close()
        self.sums.close()
        self.results.release()

    def _stop(self) -> None:
        for task in list(self._tasks):
            if task is not asyncio.current_task():
                task.cancel()

    def _abandon(self, reason: str) -> None:
        """Ends the attempt and all its lanes, because its sums have failed."""
        self._break(ProtocolError(reason))
        self._stop()

    async def serve(self, stream: AuditedStream) -> None:
        """The owner's side of a lane: takes parts and sums, sends results, until the sender closes it or is lost.

        Raises:
            ProtocolError: the sender broke the protocol; the caller must close the stream.
        """
        participant = self.roster.index.get(stream.remote)
        if participant is None:
            raise ProtocolError("a lane from a peer that is not in the roster")
        if self._watches:
            stream.patience_s = None
        with self.sums.lane(stream, participant) as lane:
            await self._serve(lane, participant)

    async def _serve(self, stream: AuditedStream, participant: int) -> None:
        serving = asyncio.current_task()
        assert serving is not None
        self._tasks.add(serving)
        ready: asyncio.Queue[int] = asyncio.Queue()
        answering = spawn(self._tasks, self._answer(stream, ready))
        asked: set[int] = set()
        given_before = self._given.setdefault(participant, set())
        others = Turns()
        try:
            while True:
                given = await stream.receive(Given, self._attempt.part_limit_bytes)
                self._silence.heard(stream.remote)
                for chunk in given.chunks if isinstance(given, wire.GetReduced) else (given.chunk,):
                    if not 0 <= chunk < self._chunks or chunk in given_before:
                        raise ProtocolError(f"a part for chunk {chunk}, which does not exist or was sent before")
                    asked.add(chunk)
                    given_before.add(chunk)
                    with self.arrivals.taking(participant, chunk, given):
                        await self._owner.room_for(chunk, given)
                    await self._owner.count(participant, chunk, given)
                    self.results.tell(chunk, ready)
                    await others.after(self._attempt.run.grid.length(chunk))
        except StreamLostError:
            # The sender may still owe parts that come on another lane, for chunks of an owner that has failed since. In
            # runs that do not watch for silent peers, it is lost even so.
            is_owing = not self._watches and self._owner.owes(participant, asked)
            if any(chunk not in self.results for chunk in asked) or is_owing:
                self._lose(participant)
        except ProtocolError:
            self._lose(participant)
            raise
        finally:
            self._tasks.discard(serving)
            answering.cancel()

    async def send_result(self, stream: AuditedStream, result: wire.ChunkResult) -> None:
        """Sends one result if the gate lets this aggregate go to that peer; closes the stream otherwise."""
        permit = self._attempt.permit(self.roster.members_in(result.contributors), stream.remote)
        if isinstance(permit, Denied):
            stream.close()
        else:
            await stream.send(result, permit)

    async def _answer(self, stream: AuditedStream, ready: "asyncio.Queue[int]") -> None:
        """Sends each result that the other peer asked for, as soon as it is there."""
        attempt, chunks, others = self._attempt, self._owner.unfinished, Turns()
        rate_bps = attempt.lane_rate_bps(self.roster.index[stream.remote], chunks)
        with suppress(StreamLostError), attempt.results_pace.lane(stream, chunks, rate_bps) as lane:
            while True:
                result = self.results[await ready.get()]
                await lane.turn()
                await self.send_result(stream, result)
                lane.sent()
                await others.after(attempt.run.grid.length(result.chunk))

    def _lose(self, participant: int, reason: str = "its stream ended early") -> None:
        self._attempt.report_lost(participant, "sender", reason)
        if self.sums.go_on_without(f"{self.roster.peers[participant]} left before its results were there"):
            self._owner.lose(participant)

    def _awaited(self) -> dict[PeerId, float]:
        """Gives stragglers up. Returns the peers that owe something, and how long each may send nothing but answers."""
        for participant in self.arrivals.stragglers((owing := self._owner.awaited()).keys()):
            self._lose(participant, "its link is too slow")
        if self.arrivals.is_holding_up():
            self._abandon("this peer's link is too slow, so it leaves its chunks to others")
            return {}
        due = dict.fromkeys(self._exchanges, math.inf) | owing
        return {self.roster.peers[participant]: limit_s for participant, limit_s in due.items()}

    def _give_up(self, peer: PeerId) -> None:
        """Stops waiting for a silent peer's parts, and gives its chunks to the next owner."""
        participant = self.roster.index[peer]
        self._silent.add(participant)
        for limit in self._exchanges.pop(participant, ()):
            limit.reschedule(monotonic_s())
        if participant in self._owner.awaited():
            self._lose(participant, _SILENT)

    def _doubt(self, participant: int) -> None:
        if participant not in self._doubted:
            self._doubted.add(participant)
            self._spawn(self._lose_if_dead(participant))

    async def _lose_if_dead(self, participant: int) -> None:
        """Asks an owner whether it is there. If it died before it opened a lane to this peer, no stream shows that."""
        try:
            request = wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES
            await self._caller.ask(self.roster.peers[participant], *request, _PROBE_LIMIT_S)
        except (StreamLostError, ProtocolError):
            self._attempt.report_lost(participant, "owner", "another peer speaks for it, and it does not answer")
            self._owner.lose(participant)

    def _assign(self, chunks: Iterable[int], *, is_takeover: bool) -> None:
        """Starts a lane to each owner above for its chunks, and the work on this peer's own chunks."""
        lanes: dict[int, list[int]] = {}
        heirs: dict[PeerId, list[int]] = {}
        mine: list[int] = []
        for chunk in chunks:
            try:
                above = self._attempt.above(chunk)
            except LookupError as error:
                self._break(StreamLostError(str(error)))
                return
            if is_takeover:
                heirs.setdefault(self.roster.peers[self.index if above is None else above], []).append(chunk)
            if above is not None:
                lanes.setdefault(above, []).append(chunk)
            is_new = not self._owner.is_open(chunk) and (above is None or not self._owner.has(chunk))
            if is_new and self.plan.scope(self.index, chunk, self._attempt.failed) is not None:
                mine.append(chunk)
        for heir, taken in heirs.items():
            event = events.ChunkTakenOver(round=self.roster.round, chunk=taken[0], owner=heir, chunks=len(taken))
            self._attempt.sink(event)
        self._owner.take_on(mine)
        for above, theirs in lanes.items():
            self._spawn(self._lane(above, theirs))
        if mine:
            self._spawn(self._take_over(mine) if is_takeover else self._owner.see_to(mine))
        if is_takeover:
            self._owner.look_again()  # this peer may now be the root's owner of chunks that it had already
        self._changed.fire()

    async def _lane(self, above: int, chunks: list[int]) -> None:
        """Sends `chunks` up to one owner. If the owner fails, the chunks without a result go to the next owner."""
        stream: AuditedStream | None = None
        reason = ""
        opening = wire.OpenReduce(self.roster.round, self.roster.ballot)
        # The owner closes its chunks by its own deadline. One level more covers the way there and back.
        limit_s = self._attempt.closes_after_s(self.plan.depth)
        try:
            connect_s = min(_CONNECT_LIMIT_S, self._attempt.limit_s)
            stream = await self._caller.open_bulk(self.roster.peers[above], opening, connect_s)
            if self._watches:
                stream.patience_s = None  # a live owner may hold this peer back while it waits for a slow peer
            async with asyncio.timeout(limit_s) as limit:
                exchanges = self._exchanges.setdefault(above, set())
                exchanges.add(limit)
                try:
                    with self.sums.lane(stream, above) as lane:
                        await exchange(self._attempt, self._owner, lane, chunks)
                finally:
                    exchanges.discard(limit)
                    if not exchanges and self._exchanges.get(above) is exchanges:
                        del self._exchanges[above]
        except TimeoutError:
            reason = _SILENT if above in self._silent else f"no result within {limit_s:.1f} s"
        except (StreamLostError, ProtocolError) as error:
            reason = str(error)
        finally:
            if stream is not None:
                stream.close()
        left = [chunk for chunk in chunks if chunk not in self.results]
        if reason and left:
            if above not in self._attempt.failed:
                self._attempt.failed.add(above)
                self._attempt.report_lost(above, "owner", reason)
                if not self.sums.go_on_without(f"{self.roster.peers[above]}: {reason}"):
                    return
                self._owner.lose(above)
            self._assign(left, is_takeover=True)

    async def _take_over(self, chunks: list[int]) -> None:
        """Takes over chunks of failed owners. Asks the group for existing results before it makes new ones."""
        request = wire.GetReduced(self.roster.round, self.roster.ballot, tuple(chunks))
        near = self.plan.neighbours(self.index) - self._attempt.failed - {self.index}
        async with asyncio.TaskGroup() as group:
            for participant in sorted(near):
                if self.roster.participants[participant].dialable:
                    group.create_task(self._ask_existing(self.roster.peers[participant], request))
        await self._owner.see_to(chunks)

    async def _ask_existing(self, peer: PeerId, request: wire.GetReduced) -> None:
        others = Turns()
        with suppress(StreamLostError, ProtocolError, TimeoutError):  # then the chunks are reduced anew
            async with asyncio.timeout(_PROBE_LIMIT_S):
                with closing(await self._caller.open_bulk(peer, request, _PROBE_LIMIT_S)) as stream:
                    for chunk in request.chunks:
                        answer = await stream.receive(wire.ChunkResult | wire.Missing, self._attempt.part_limit_bytes)
                        if isinstance(answer, wire.ChunkResult):
                            check_requested(answer, {chunk})
                            await self._attempt.adopt(answer, peer)
                        await others.after(self._attempt.run.grid.length(chunk))

    def _settled(self, chunk: int) -> None:
        self._owner.settled(chunk)
        self._changed.fire()

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Ends the attempt if one of its tasks has failed: `run` raises the task's error."""
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._break(error)

    def _break(self, error: BaseException) -> None:
        self._errors.append(error)
        self._changed.fire()

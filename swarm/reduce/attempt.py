"""The state of one attempt's all-reduce at one peer: its plan, its results so far, and how long they took to arrive."""

import asyncio
import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Generator, Iterator, Set
from contextlib import contextmanager
from dataclasses import dataclass, field

from swarm import events
from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.tasks import Signal
from swarm.net.wire import ChunkResult
from swarm.reduce.delivery import Delivery
from swarm.reduce.inspector import PRODUCT_BYTES, Inspector, WrongMeanError
from swarm.reduce.open_sums import OpenSums
from swarm.reduce.pacing import LanePacer, Stragglers
from swarm.reduce.plan import ReducePlan
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied, Permit
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.turns import Jobs, on_loop

WINDOW_CHUNKS = 24
"""How many chunks senders may be ahead of an owner's first unfinished chunk. This bounds the memory of open sums."""
_MAX_COARSENESS = 4
"""Larger chunks have a shorter window, down to this part of it."""
_PER_LEVEL = 0.5
"""An owner closes its sums later than the owners one level below, by this part of the deadline."""
_RESPITE = 0.5
"""Part of the deadline that owners wait longer for parts that their windows held back."""
Word = wire.Sum | wire.GetReduced
"""A branch's mean, or a request that says that there will be none."""


class ChunkResults:
    """At most one result per chunk; the first one stays.

    A transport or a thread may read a result's bytes after the attempt has ended. They keep their slot until then.
    """

    def __init__(self, run: Run, roster: Roster, store: ChunkStore, on_result: Callable[[int], None]) -> None:
        """`on_result` is called with each chunk that gets its result."""
        self._run = run
        self._roster = roster
        self._store = store
        self._on_result = on_result
        self._results: dict[int, ChunkResult] = {}
        self._digests: dict[int, bytes] = {}
        self._askers: dict[int, list[asyncio.Queue[int]]] = {}

    def __contains__(self, chunk: int) -> bool:
        return chunk in self._results

    def __getitem__(self, chunk: int) -> ChunkResult:
        return self._results[chunk]

    @property
    def are_complete(self) -> bool:
        return len(self._results) == self._run.grid.chunks

    def digest(self, chunk: int) -> bytes | None:
        """The digest of a chunk's result; None if there is no result yet."""
        return self._digests.get(chunk)

    def digests(self) -> tuple[bytes, ...]:
        """Those of all results so far, in grid order."""
        return tuple(self._digests[chunk] for chunk in sorted(self._digests))

    def adopt(self, result: ChunkResult, digest: bytes = b"", rms: float = math.nan) -> None:
        """Takes a result from another peer. Raises ProtocolError if it is not well-formed for this roster."""
        if not rms <= self._run.charter.reduce.max_rms:  # whoever measured `rms` has checked the encoding too
            self._run.check_result(result.data, self._run.grid.length(result.chunk))
        self._roster.contributors(result.contributors)
        if result.chunk not in self._results:
            self.put(result, digest)

    def put(self, result: ChunkResult, digest: bytes = b"") -> bytes:
        """Takes a checked result and returns its digest, which the caller may know already."""
        digest = digest or result_digest(result.contributors, result.data)
        try:
            data = self._store.copy(result.data)
        except StateError:  # other peers need the result. This one learns of its full disk when it saves them
            data = memoryview(bytes(result.data))
        on_loop(
            self._insert, ChunkResult(result.chunk, result.contributors, data, result.made, result.products), digest
        )
        return digest

    def _insert(self, result: ChunkResult, digest: bytes) -> None:
        if (chunk := result.chunk) not in self._digests:  # another one may have come while a thread made this one
            self._results[chunk], self._digests[chunk] = result, digest
            for asker in self._askers.pop(chunk, ()):
                asker.put_nowait(chunk)
            self._on_result(chunk)

    def tell(self, chunk: int, asker: "asyncio.Queue[int]") -> None:
        """Puts the chunk into the queue once its result is there."""
        if chunk in self._results:
            asker.put_nowait(chunk)
        else:
            self._askers.setdefault(chunk, []).append(asker)

    def release(self) -> None:
        """Forgets all results, so that the next attempt can use their slots."""
        self._results.clear()


def denial_event(round_number: int, denied: Denied) -> events.UpdateDenied:
    return events.UpdateDenied(round=round_number, code=denied.code, reason=denied.reason, policy=denied.policy)


def check_requested(result: ChunkResult, allowed: set[int]) -> None:
    """Raises ProtocolError for a result that this peer did not ask for."""
    if result.chunk not in allowed:
        raise ProtocolError(f"a result for chunk {result.chunk} that was not asked for")


@dataclass(eq=False)
class Attempt:
    """One peer's view of an attempt. `changed` fires whenever a waiting task may be able to go on."""

    run: Run
    roster: Roster
    plan: ReducePlan
    index: int
    """This peer's place in the roster."""
    gate: Gate
    delivery: Delivery
    results: ChunkResults
    limit_s: float
    """Deadline of the lowest owners."""
    sink: events.Sink
    changed: Signal
    jobs: Jobs
    """Does all arithmetic on the attempt's chunks."""
    inspector: Inspector | None = None
    """Signs and checks means, unless sums are masked."""
    is_closed: bool = False
    """Whether this peer sends nothing more for it."""
    failed: set[int] = field(default_factory=set[int])
    """Seats that this peer has given up as owners."""
    _denied: dict[tuple[int, PeerId], Denied] = field(default_factory=dict[tuple[int, PeerId], Denied])
    """The gate's denials by members and recipient. Asking again would write an event and a ledger line a chunk."""
    parts_pace: LanePacer = field(default_factory=LanePacer)
    results_pace: LanePacer = field(default_factory=LanePacer)
    heard: Callable[[PeerId], None] = lambda peer: None
    """Called with the sender of every result and statement on a lane."""

    def closes_after_s(self, level: int) -> float:
        """Seconds for which an owner at this level waits for parts and sums. One level more limits a lane to it."""
        return self.limit_s * (1 + _PER_LEVEL * level) + self.respite_s * level

    @property
    def window_chunks(self) -> int:
        return -(-WINDOW_CHUNKS // min(self.run.coarseness, _MAX_COARSENESS))

    @property
    def respite_s(self) -> float:
        """Seconds that owners add to a deadline for senders that they held back; 0 if all chunks fit into a window."""
        return self.limit_s * _RESPITE if self.run.grid.chunks > self.window_chunks else 0.0

    def is_in_window(self, place: int, first_place: int) -> bool:
        """Whether an owner takes parts for the chunk at `place`, given the place of its first unfinished chunk."""
        return place < first_place + self.window_chunks

    def lane_rate_bps(self, other: int, chunks: int) -> float | None:
        """Bits per second that a lane between this peer and another needs; None if the lane needs no limit."""
        is_planned = not self.failed and other in self.plan.neighbours(self.index)
        return self.plan.lane_rate_bps(self.index, chunks) if is_planned else None

    def above(self, chunk: int) -> int | None:
        """The seat to which this peer sends its part or sum of a chunk; None if this peer makes the result."""
        return self.plan.upstream(self.index, chunk, self.failed)

    def permit(self, members: int, peer: PeerId) -> Permit | Denied:
        """Asks the gate whether an aggregate of so many members' updates may go to a peer. Reports a denial."""
        if (members, peer) in self._denied:
            return self._denied[members, peer]
        region = self.roster.regions.get(peer, "")
        verdict = self.gate.check_aggregate(
            members=members, recipient=peer, recipient_region=region, round_number=self.roster.round
        )
        if isinstance(verdict, Denied):
            self._denied[members, peer] = verdict
            self.sink(denial_event(self.roster.round, verdict))
        return verdict

    async def adopt(self, result: wire.ChunkResult, peer: PeerId) -> None:
        """Takes a result from a peer. Raises and reports a ProtocolError if the result is not well-formed, or wrong."""

        def check_and_keep() -> None:
            digest, rms = (b"", math.nan) if self.inspector is None else self.inspector.check(result, peer)
            if self.inspector is not None:
                self.inspector.compare(result, self.index, self.delivery, rms)
            self.results.adopt(result, digest, rms)

        try:
            await self.jobs.run(check_and_keep)
        except WrongMeanError:
            raise  # its maker is named, which may be another peer
        except ProtocolError as error:
            self.sink(events.FrameRefused(peer=peer, reason=str(error)))
            raise

    def report_lost(self, participant: int, role: str, reason: str) -> None:
        """Reports that this peer goes on without a sender or owner."""
        peer = self.roster.peers[participant]
        self.sink(events.PeerLost(round=self.roster.round, peer=peer, role=role, reason=reason))

    @property
    def part_limit_bytes(self) -> int:
        """Size of the longest frame that carries a chunk."""
        return self.run.max_chunk_bytes + wire.MAX_CHUNK_OVERHEAD_BYTES + PRODUCT_BYTES * len(self.roster.participants)


class Arrivals:
    """Arrival times of parts and sums at one peer in one attempt.

    If every result has the updates of all givers, the measure is the time until the last result. Otherwise this peer
    waited for a missing peer, perhaps in vain. Learning from that wait would make the deadline longer round after
    round. So then only the parts and sums that arrived count, until the next attempt begins. A silent peer changes
    nothing. The late parts of a peer whose link became slower move the deadline.
    """

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._began_s = monotonic_s()
        self._held_s: defaultdict[int, float] = defaultdict(float)
        """Seconds for which this peer stopped reading from a seat, because other chunks had to be closed first."""
        self._stragglers = Stragglers(self._part_s)
        self._waits_for_all = attempt.run.charter.training.due != "seconds" or attempt.run.secure is not None
        self._slowest_s: float | None = None
        self.took_s: float | None = None
        """Seconds until the last result; None while a result is missing."""

    @contextmanager
    def taking(self, participant: int, chunk: int, given: wire.Part | wire.Sum | wire.GetReduced) -> Generator[None]:
        """Wraps the time for which a frame that has arrived waits for its turn."""
        came_s, plan, me = monotonic_s(), self._attempt.plan, self._attempt.index
        self._stragglers.parts[participant] += isinstance(given, wire.Part)
        # A frame for an heir first went to an owner that failed, so its time says nothing.
        if not isinstance(given, wire.GetReduced) and plan.upstream(participant, chunk, frozenset()) == me:
            lasted_s = came_s - self._began_s - self._held_s[participant]
            if isinstance(given, wire.Sum) and not self._is_whole(given.contributors, plan.branch(me, participant)):
                lasted_s -= self._attempt.closes_after_s(plan.depth - 2)
            self._slowest_s = max(self._slowest_s or 0.0, lasted_s)
        try:
            yield
        finally:
            self._held_s[participant] += monotonic_s() - came_s

    def stragglers(self, awaited: Set[int]) -> list[int]:
        """The senders that a round goes on without, and warns of."""
        attempt, run, roster = self._attempt, self._attempt.run, self._attempt.roster
        if self._waits_for_all or attempt.failed:
            return []  # the parts for an heir are late through no fault of their senders
        found = self._stragglers.among(awaited & attempt.plan.neighbours(attempt.index))
        rest = (
            number
            for number, participant in enumerate(roster.participants)
            if participant.contributes and number not in found
        )
        if not found or not roster.may_cross(frozenset(rest), run.least_members):
            return []
        for participant in found:
            text = f"round {roster.round} goes on without …{roster.peers[participant][-8:]}: its link is too slow for this run"
            attempt.sink(events.Note(text=text, is_warning=True))
        return found

    def is_holding_up(self) -> bool:
        """Whether this owner or leader is past its deadline, and a much faster owner has gone on without it.

        Senders cannot tell a slow owner from one that waits for others, so the owner itself has to step aside.
        """
        attempt, plan, roster, me = self._attempt, self._attempt.plan, self._attempt.roster, self._attempt.index
        if self._waits_for_all or attempt.results.are_complete or monotonic_s() - self._began_s < attempt.limit_s:
            return False
        is_needed = plan.vectors_through(me) > 1 or roster.peers[me] == roster.ballot.leader
        if not is_needed or attempt.delivery.contribution is None:
            return False
        bitmaps = {
            attempt.results[chunk].contributors
            for chunk in range(attempt.run.grid.chunks)
            if chunk in attempt.results
            and (above := attempt.above(chunk)) is not None
            and roster.participants[above].down_bps > 2 * roster.participants[me].up_bps
        }
        givers = sum(participant.contributes for participant in roster.participants)
        return any(me not in counted and 2 * len(counted) > givers for counted in map(roster.contributors, bitmaps))

    def _part_s(self, participant: int) -> float:
        """All parts for this owner may take half a round, or their time at half of the charter's slowest link."""
        run, plan, me = self._attempt.run, self._attempt.plan, self._attempt.index
        parts = sum(plan.upstream(participant, chunk, frozenset()) == me for chunk in range(run.grid.chunks))
        all_s = max(run.charter.training.round_seconds / 2, 2 * run.vector_s * plan.vectors_through(participant))
        return all_s / max(1, parts)

    @property
    def deadline_sample_s(self) -> float | None:
        """Time for the next deadline to learn from, if any."""
        attempt = self._attempt
        if self.took_s is None:
            return None
        everybody = frozenset(range(len(attempt.roster.participants)))
        bitmaps = {attempt.results[chunk].contributors for chunk in range(attempt.run.grid.chunks)}
        if not attempt.failed and all(self._is_whole(bitmap, everybody) for bitmap in bitmaps):
            return self.took_s
        return self._slowest_s

    def _is_whole(self, bitmap: bytes, participants: frozenset[int]) -> bool:
        """Whether a bitmap has all of these seats that contribute."""
        roster = self._attempt.roster
        return {participant for participant in participants if roster.participants[participant].contributes} <= set(
            roster.contributors(bitmap)
        )


class BranchSenders:
    """Decides who may send an owner the sum of another branch: that branch's owner, or an heir once it is lost.

    So no other peer can replace its region's sum. An heir may know of an owner's failure before this peer does. Then
    this peer keeps the heir's frame aside, one for each sender and chunk, until it has lost the earlier owners too. At
    the chunk's deadline the remaining frames count in the order of heirs.
    """

    def __init__(self, attempt: Attempt, open_sums: OpenSums) -> None:
        self.on_doubt: Callable[[int], None] = lambda participant: None
        """Called with each owner whose heir has sent a sum: the owner may have failed."""
        self._attempt = attempt
        self._open_sums = open_sums
        self._aside: dict[int, dict[int, Word]] = {}
        """Frames that came before their sender's turn, by chunk and sender."""

    def hear(self, participant: int, chunk: int, word: Word, scope: Set[int]) -> None:
        """Counts a frame if it is the seat's turn, and keeps it aside otherwise.

        Args:
            scope: seats whose updates may be in the open sum.

        Raises:
            ProtocolError: the seat can never have a turn, or the bytes are no mean.
        """
        if isinstance(word, wire.Sum):
            participants = frozenset(self._attempt.roster.contributors(word.contributors))
            if not participants or not participants <= self._sums_for(participant, chunk):
                raise ProtocolError("a sum of peers that its sender does not speak for")
        if self._has_turn(participant, chunk, scope):
            self._count(participant, chunk, word)
            return
        if isinstance(word, wire.Sum):
            word = self._open_sums.aside(word)
        self._aside.setdefault(chunk, {}).setdefault(participant, word)
        if isinstance(word, wire.Sum):
            for owner in self._before(participant, chunk):
                on_loop(self.on_doubt, owner)

    def look_again(self, chunk: int, scope: Set[int], *, is_last: bool = False) -> None:
        """Counts the kept frames whose senders now have their turn. `is_last` counts all that fit into the sum."""
        aside = self._aside.get(chunk, {})
        # In the order of heirs. Seats that own nothing come last.
        for participant in sorted(aside, key=lambda participant: len(list(self._before(participant, chunk)))):
            if self._has_turn(participant, chunk, scope) or (is_last and self._branch(participant) <= scope):
                self._count(participant, chunk, aside.pop(participant))

    def settled(self, chunk: int) -> None:
        """Forgets a chunk whose result is here."""
        self._aside.pop(chunk, None)

    def _has_turn(self, participant: int, chunk: int, scope: Set[int]) -> bool:
        """Whether every owner that would speak for the branch before this seat is lost."""
        return self._branch(participant) <= scope and all(
            map(self._open_sums.is_lost, self._before(participant, chunk))
        )

    def _count(self, participant: int, chunk: int, word: Word) -> None:
        if isinstance(word, wire.Sum):
            self._open_sums.add_sum(frozenset(self._attempt.roster.contributors(word.contributors)), word)
        self._open_sums.settle(chunk, self._sums_for(participant, chunk) or (participant,))

    def _branch(self, participant: int) -> frozenset[int]:
        return self._attempt.plan.branch(self._attempt.index, participant)

    def _before(self, participant: int, chunk: int) -> Iterator[int]:
        """The owners that would speak for the branch before this seat."""
        owners = self._attempt.plan.speakers(self._attempt.index, participant, chunk)
        return itertools.takewhile(lambda owner: owner != participant, owners)

    def _sums_for(self, participant: int, chunk: int) -> frozenset[int]:
        return self._attempt.plan.sums_for(self._attempt.index, participant, chunk)

"""The state of one peer's all-reduce in one attempt, which its lanes and its `Owner` share.

`Reduction` creates an `Attempt`, and hands it to the code that sends parts (`exchange.py`) and to the code that sums
them (`owner.py`). Both add to the attempt's `ChunkResults`, and the all-reduce ends when every chunk has a result.

A *part* is one chunk of one peer's update, a *sum* is a group's mean of a chunk, and a *result* is its final mean. They
travel on *lanes*, which are streams between a peer and an owner. Groups form a tree (`plan.py`), with level 0 at its
leaves.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field

from swarm import events
from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.tasks import Signal
from swarm.net.wire import ChunkResult
from swarm.reduce.delivery import Delivery
from swarm.reduce.inspector import PRODUCT_BYTES, Inspector, WrongMeanError
from swarm.reduce.kept_inputs import KeptInputs
from swarm.reduce.opposed_results import OpposedResults
from swarm.reduce.pacing import LanePacer
from swarm.reduce.plan import ReducePlan
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied, Permit
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.threads import JobGroup, on_loop

WINDOW_CHUNKS = 24
"""How many chunks a sender may be ahead of an owner's first unfinished chunk. This bounds the memory of open sums."""
_MAX_WINDOW_DIVISOR = 4
"""Larger chunks get a shorter window, but it shrinks by no more than this factor."""
_DELAY_PER_LEVEL = 0.5
"""How much later an owner closes its sums than the owners one level below, as a share of the deadline."""
_WINDOW_GRACE = 0.5
"""How much longer an owner waits for parts that its window has held back, as a share of the deadline."""
_MIN_ANSWER_S = 1.0
_ANSWER_SHARE = 0.25
"""A masking group's time for an answer grows by this share of the deadline."""
_MIN_OPENING_S = 20.0
"""Each peer writes to its disk before it reveals its self-mask, and giving up on that would waste all updates."""

UpwardFrame = wire.Part | wire.Sum | wire.GetReduced
"""What a sender gives an owner for a chunk: its part, its group's sum, or only a request for the result."""


class ChunkResults:
    """The results that a peer has so far. Each chunk keeps the first result that it gets.

    A received frame is only borrowed from its stream, so every result is copied into a slot of `store`. That slot stays
    reserved until the last view of it is gone, because a transport or a thread may still read it after the attempt.

    `on_result` is called on the event loop with each chunk that gets its result.
    """

    def __init__(self, run: Run, roster: Roster, store: ChunkStore, on_result: Callable[[int], None]) -> None:
        self._run = run
        self._roster = roster
        self._store = store
        self._on_result = on_result
        self._results: dict[int, ChunkResult] = {}
        self._digests: dict[int, bytes] = {}
        self._waiters: dict[int, list[asyncio.Queue[int]]] = {}

    def __contains__(self, chunk: int) -> bool:
        return chunk in self._results

    def __getitem__(self, chunk: int) -> ChunkResult:
        return self._results[chunk]

    @property
    def are_complete(self) -> bool:
        """Whether every chunk has a result."""
        return len(self._results) == self._run.grid.chunks

    def digest(self, chunk: int) -> bytes | None:
        """Return the digest of a chunk's result, or None if it has no result yet."""
        return self._digests.get(chunk)

    def digests(self) -> tuple[bytes, ...]:
        """Return the digests of all results so far, in the order of their chunks."""
        return tuple(self._digests[chunk] for chunk in sorted(self._digests))

    def adopt(self, result: ChunkResult, digest: bytes = b"", rms: float = math.nan) -> None:
        """Validate and store a result from another peer. Pass its digest and root mean square if they are known.

        Raises:
            ProtocolError: The result is not well-formed for this roster.
        """
        # Measuring `rms` has already checked the encoding. The default, NaN, fails the comparison.
        is_checked = rms <= self._run.charter.reduce.max_rms
        if not is_checked:
            self._run.check_result(result.data, self._run.grid.length(result.chunk))
        self._roster.contributors(result.contributors)  # raises for a malformed bitmap

        if result.chunk not in self._results:
            self.put(result, digest)

    def put(self, result: ChunkResult, digest: bytes = b"") -> bytes:
        """Store a copy of a valid result and return its digest, which is computed unless the caller passes it."""
        if not digest:
            digest = result_digest(result.contributors, result.data)

        try:
            data = self._store.copy(result.data)
        except StateError:
            # Other peers need the result, so keep it in memory. The full disk shows when this peer saves its results.
            data = memoryview(bytes(result.data))

        stored = ChunkResult(result.chunk, result.contributors, data, result.made, result.products)
        on_loop(self._insert, stored, digest)
        return digest

    def _insert(self, result: ChunkResult, digest: bytes) -> None:
        chunk = result.chunk
        if chunk in self._digests:
            return  # another result arrived while a thread was preparing this one

        self._results[chunk] = result
        self._digests[chunk] = digest
        for waiter in self._waiters.pop(chunk, ()):
            waiter.put_nowait(chunk)
        self._on_result(chunk)

    def notify_when_ready(self, chunk: int, waiter: asyncio.Queue[int]) -> None:
        """Put the chunk's number into a queue as soon as it has a result."""
        if chunk in self._results:
            waiter.put_nowait(chunk)
        else:
            self._waiters.setdefault(chunk, []).append(waiter)

    def release(self) -> None:
        """Drop all results, so that the next attempt can reuse their slots."""
        self._results.clear()


def denial_event(round_number: int, denied: Denied) -> events.UpdateDenied:
    """Return the event that reports a denial by the data-policy gate."""
    return events.UpdateDenied(round=round_number, code=denied.code, reason=denied.reason, policy=denied.policy)


def check_requested(result: ChunkResult, requested: set[int]) -> None:
    """Check that a result is for one of the requested chunks, and raise ProtocolError otherwise."""
    if result.chunk not in requested:
        raise ProtocolError(f"a result for chunk {result.chunk} that was not asked for")


@dataclass(eq=False)
class Attempt:
    """One peer's view of the all-reduce in one attempt."""

    run: Run
    roster: Roster
    plan: ReducePlan
    index: int
    """This peer's index in the roster."""
    gate: Gate
    delivery: Delivery
    results: ChunkResults
    limit_s: float
    """The deadline of the owners in leaf groups."""
    sink: events.Sink
    changed: Signal
    """Fires whenever a waiting task may be able to continue."""
    jobs: JobGroup
    """Runs all arithmetic on the attempt's chunks, so that the attempt can wait for it before freeing memory."""
    inspector: Inspector | None = None
    """Signs and checks means. Secure sums have one only under `reduce.verified`."""
    kept: KeptInputs | None = None
    """Under `reduce.verified`, signs this peer's parts and keeps the inputs of its means."""
    opposed_results: OpposedResults | None = None
    """Compares results with this peer's update, if it is a voter that verifies them."""
    is_closed: bool = False
    """Whether this peer has stopped sending for this attempt."""
    failed: set[int] = field(default_factory=set[int])
    """The owners that this peer has given up on."""
    _denials: dict[tuple[int, PeerId], Denied] = field(default_factory=dict[tuple[int, PeerId], Denied])
    """The gate's denials, by member count and recipient. Asking again would log an event and ledger entry per chunk."""
    parts_pacer: LanePacer = field(default_factory=LanePacer)
    results_pacer: LanePacer = field(default_factory=LanePacer)
    on_heard: Callable[[PeerId], None] = lambda peer: None
    """Called with the sender of every result and statement on a lane, as a sign that it is alive."""
    recovery_s: float = 0.0
    """The time that the sums may need beyond the deadline, in order to continue without peers that drop out."""

    def closes_after_s(self, level: int) -> float:
        """Return how long an owner at this level of the plan waits for parts and sums."""
        return self.limit_s * (1 + _DELAY_PER_LEVEL * level) + self.window_grace_s * level + self.recovery_s

    @property
    def answer_limit_s(self) -> float:
        """How long a masking group and its coordinator wait for each other, once the deadline for parts has passed."""
        return _MIN_ANSWER_S + _ANSWER_SHARE * self.limit_s

    @property
    def opening_limit_s(self) -> float:
        """How long the peers on a masking group's list may take to sign it, and to reveal their self-masks."""
        return _MIN_OPENING_S + self.run.chunk_transfer_s + self.run.state_pass_s

    @property
    def window_chunks(self) -> int:
        """How many chunks a sender may be ahead of an owner's first unfinished chunk."""
        divisor = min(self.run.chunk_size_ratio, _MAX_WINDOW_DIVISOR)
        return math.ceil(WINDOW_CHUNKS / divisor)

    @property
    def window_grace_s(self) -> float:
        """The extra time for senders that an owner has held back, which is 0 if all chunks fit into one window."""
        if self.run.grid.chunks <= self.window_chunks:
            return 0.0
        return self.limit_s * _WINDOW_GRACE

    @property
    def part_limit_bytes(self) -> int:
        """The size of the longest frame that can carry a chunk."""
        return self.run.max_chunk_bytes + wire.MAX_CHUNK_OVERHEAD_BYTES + PRODUCT_BYTES * len(self.roster.participants)

    def is_in_window(self, position: int, first_position: int) -> bool:
        """Return whether an owner accepts parts for a position in its queue, given its first unfinished position."""
        return position < first_position + self.window_chunks

    def lane_rate_bps(self, other: int, chunks: int) -> float | None:
        """Return the planned rate of a lane with `chunks` chunks to or from another peer, or None for no limit."""
        # The plan has rates only for lanes within a leaf group, and only while no owner has failed.
        if self.failed or other not in self.plan.neighbours(self.index):
            return None
        return self.plan.lane_rate_bps(self.index, chunks)

    def upstream(self, chunk: int) -> int | None:
        """Return the owner to which this peer sends its part or sum of a chunk, or None if it computes the result."""
        return self.plan.upstream(self.index, chunk, self.failed)

    def request_permit(self, members: int, peer: PeerId) -> Permit | Denied:
        """Ask the gate whether a mean of this many members' updates may go to a peer, and report a denial once."""
        if (members, peer) in self._denials:
            return self._denials[members, peer]

        region = self.roster.regions.get(peer, "")
        verdict = self.gate.check_aggregate(
            members=members, recipient=peer, recipient_region=region, round_number=self.roster.round
        )
        if isinstance(verdict, Denied):
            self._denials[members, peer] = verdict
            self.sink(denial_event(self.roster.round, verdict))
        return verdict

    async def adopt(self, result: wire.ChunkResult, peer: PeerId) -> None:
        """Check and store a result that a peer has sent.

        Raises:
            ProtocolError: The result is malformed or wrong. This has already been reported.
        """

        def check_and_store() -> None:
            if self.inspector is None:
                self.results.adopt(result)
                return
            digest, rms = self.inspector.check(result, peer)
            self.inspector.compare(result, self.index, self.delivery, rms)
            self.results.adopt(result, digest, rms)
            self._compare_with_update(result)

        try:
            await self.jobs.run(check_and_store)
        except WrongMeanError:
            raise  # the inspector has reported the mean's author, who need not be the peer that sent it
        except ProtocolError as error:
            self.sink(events.FrameRefused(peer=peer, reason=str(error)))
            raise

    def _compare_with_update(self, result: wire.ChunkResult) -> None:
        contribution = self.delivery.contribution
        if self.opposed_results is None or contribution is None or self.delivery.is_committed:
            return
        if self.index in self.roster.contributors(result.contributors):
            update_n = contribution.x_N[self.run.grid.bounds(result.chunk)]
            self.opposed_results.compare(result.chunk, result.data, update_n)

    def encode_part(self, chunk: int) -> wire.Part:
        """Encode this peer's part of a chunk, and sign it if means are verified. This may run in a thread."""
        data = self.delivery.encode_part(chunk)
        if self.kept is None:
            return wire.Part(chunk, memoryview(data))
        signed_input = self.kept.sign_part(chunk, data)
        on_loop(self.kept.keep_sent, chunk, signed_input)
        return wire.Part(chunk, memoryview(data), signed_input.statement)

    def report_lost(self, index: int, role: str, reason: str) -> None:
        """Report that this peer continues without another, whose role was "sender" or "owner"."""
        peer = self.roster.peers[index]
        self.sink(events.PeerLost(round=self.roster.round, peer=peer, role=role, reason=reason))

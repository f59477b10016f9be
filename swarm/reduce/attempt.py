"""The shared state of one attempt's all-reduce: roster, plan, results so far, and failed owners."""

from collections.abc import Callable
from dataclasses import dataclass, field

from swarm import events
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.tasks import Signal
from swarm.reduce.delivery import Delivery
from swarm.reduce.gathered import Gathered
from swarm.reduce.inspector import Inspector, WrongMeanError
from swarm.reduce.pace import Pace
from swarm.reduce.plan import Plan
from swarm.sovereignty.gate import Denied, Gate
from swarm.sovereignty.permit import Permit

WINDOW_CHUNKS = 24
"""How many chunks senders may be ahead of an owner's first unfinished chunk. This bounds the memory of open sums."""
_MOST_COARSENESS = 4
"""Larger chunks have a shorter window, down to this part of it."""
_PER_LEVEL = 0.5
"""An owner closes its sums later than the owners one level below, by this part of the deadline."""
_RESPITE = 0.5
"""Part of the deadline that owners wait longer for parts that their windows held back."""


@dataclass(eq=False)
class Attempt:
    """One peer's view of an attempt. `changed` fires whenever a waiting task may be able to go on."""

    run: Run
    roster: Roster
    plan: Plan
    seat: int
    """This peer's place in the roster."""
    gate: Gate
    delivery: Delivery
    results: Gathered
    limit_s: float
    """Deadline of the lowest owners."""
    sink: Callable[[events.AnyEvent], None]
    changed: Signal
    inspector: Inspector | None = None
    """Signs and checks means, where rounds go by the clock."""
    is_closed: bool = False
    """Whether this peer sends nothing more for it."""
    failed: set[int] = field(default_factory=set[int])
    """Seats that this peer has given up as owners."""
    parts_pace: Pace = field(default_factory=Pace)
    results_pace: Pace = field(default_factory=Pace)
    heard: Callable[[PeerId], None] = lambda peer: None
    """Called with the sender of every result and statement on a lane."""

    def closes_after_s(self, level: int) -> float:
        """Seconds for which an owner at this level waits for parts and sums. One level more limits a lane to it."""
        return self.limit_s * (1 + _PER_LEVEL * level) + self.respite_s * level

    @property
    def window_chunks(self) -> int:
        return -(-WINDOW_CHUNKS // min(self.run.coarseness, _MOST_COARSENESS))

    @property
    def respite_s(self) -> float:
        """Seconds that owners add to a deadline for senders that they held back; 0 if all chunks fit into a window."""
        return self.limit_s * _RESPITE if self.run.grid.chunks > self.window_chunks else 0.0

    def is_in_window(self, place: int, first_place: int) -> bool:
        """Whether an owner takes parts for the chunk at `place`, given the place of its first unfinished chunk."""
        return place < first_place + self.window_chunks

    def lane_rate_bps(self, other: int, chunks: int) -> float | None:
        """Bits per second that a lane between this peer and another needs; None if the lane needs no limit."""
        is_planned = not self.failed and other in self.plan.neighbours(self.seat)
        return self.plan.lane_rate_bps(self.seat, chunks) if is_planned else None

    def above(self, chunk: int) -> int | None:
        """The seat to which this peer sends its part or sum of a chunk; None if this peer makes the result."""
        return self.plan.upstream(self.seat, chunk, self.failed)

    def permit(self, members: int, peer: PeerId) -> Permit | Denied:
        """Asks the gate whether an aggregate of so many members' updates may go to a peer. Reports a denial."""
        region = self.roster.regions.get(peer, "")
        verdict = self.gate.check_aggregate(
            members=members, recipient=peer, recipient_region=region, round_number=self.roster.round
        )
        if isinstance(verdict, Denied):
            self.sink(
                events.UpdateDenied(
                    round=self.roster.round, code=verdict.code, reason=verdict.reason, policy=verdict.policy
                )
            )
        return verdict

    def adopt(self, result: wire.ChunkResult, peer: PeerId) -> None:
        """Takes a result from a peer. Raises and reports a ProtocolError if the result is not well-formed, or wrong."""
        try:
            if self.inspector is not None:
                self.inspector.check(result, peer)
            self.results.adopt(result)
        except WrongMeanError:
            raise  # its maker is named, which may be another peer
        except ProtocolError as error:
            self.sink(events.FrameRefused(peer=peer, reason=str(error)))
            raise

    def report_lost(self, seat: int, role: str, reason: str) -> None:
        """Reports that this peer goes on without a sender or owner."""
        peer = self.roster.peers[seat]
        self.sink(events.PeerLost(round=self.roster.round, peer=peer, role=role, reason=reason))

    @property
    def part_limit_bytes(self) -> int:
        """Size of the longest frame that carries a chunk."""
        return self.run.most_bytes + wire.MAX_CHUNK_OVERHEAD_BYTES

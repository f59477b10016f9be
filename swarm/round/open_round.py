"""Holds what a peer knows about the open round, which is the round after its last committed one.

`Context` replaces the `OpenRound` whenever the head moves, so nothing here outlives its round. Other files read its
fields, but change them only through its methods. Each attempt takes the round through these phases:

    WAITING --begin_attempt--> FORMING --finish_forming--> IN_GROUP
       ^                          |                           |
       +-------end_attempt--------+---------------------------+
"""

from collections import Counter
from collections.abc import Set
from dataclasses import dataclass, field
from enum import Enum, auto

from swarm.chain.roster import Roster
from swarm.chain.voter_set import VoterSet
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net.wire import Ballot
from swarm.round.timing.claims import Claims

_MAX_SAVED_VALUES = 8
_ATTEMPTS_SAT_OUT = 3


class RoundPhase(Enum):
    """How far this peer has got in its current attempt at the open round."""

    WAITING = auto()
    """No attempt is running: the round is not due yet, or the last attempt has ended."""
    FORMING = auto()
    """The attempt has no roster yet. A later attempt or other documents may still call this peer away."""
    IN_GROUP = auto()
    """The group is formed, and ends under the rules that it began with. Only a record or a restart interrupts it."""


class Call(Enum):
    """Whom a leader asks to join its attempt. The values are sent in its status."""

    NOBODY = ""
    NON_TRAINERS = "awaiting_steps"
    """Only the peers that do not train should join now, while trainers finish their inner steps."""
    EVERYBODY = "forming"
    """All peers should join at once, with or without an update."""


@dataclass
class Partition:
    """Tracks which voters answer after a failed attempt, to tell whether this peer is cut off from a quorum.

    A partitioned peer commits nothing, but its trainer may continue locally. Until the first poll, all voters count as
    present.
    """

    silent: set[PeerId] = field(default_factory=set[PeerId])
    """Voters that did not answer the last poll, or that cannot be dialled and announce nothing."""
    was_reported: bool = False
    """Whether an event has announced the partition, so that another one must announce its end."""
    updates: int = 0
    """How often the trainer was told to continue without a result."""

    def note_answers(self, asked: Set[PeerId], answered: Set[PeerId]) -> None:
        """Note which of the polled peers have answered."""
        self.silent |= asked
        self.silent -= answered

    def mark_reported(self) -> None:
        """Note that the partition has been announced."""
        self.was_reported = True

    def count_update(self) -> None:
        """Note that the trainer continues without a result."""
        self.updates += 1

    def missing(self, voter_set: VoterSet) -> frozenset[PeerId]:
        """Return the silent voters if rounds cannot commit without them, and an empty set otherwise."""
        present = voter_set.voters - self.silent
        if voter_set.rule.may_continue(present):
            return frozenset()
        return voter_set.voters - present


@dataclass
class OpenRound:
    """This peer's progress in the round after its head."""

    phase: RoundPhase = RoundPhase.WAITING
    attempt: int = 0
    """The attempt that this peer is in, or was in last. It is 0 before the first."""
    call: Call = Call.NOBODY
    """Whom this peer is calling while it collects joins as a leader."""
    unclosed: Ballot | None = None
    """The ballot that this peer has begun to lead, as long as it has not finished collecting the joins."""
    lost_leaders: set[PeerId] = field(default_factory=set[PeerId])
    """Leaders whose streams broke. They count as dead after one more missed probe."""
    attempt_claims: Claims = field(default_factory=Claims)
    """The attempts that the voters claim to be in."""
    due_claims: Claims = field(default_factory=Claims)
    """The times at which the voters claim that the round is due. They are negated, so that the earliest is highest."""
    partition: Partition = field(default_factory=Partition)
    began_s: float = field(default_factory=monotonic_s)
    roster: Roster | None = None
    """The last roster that included this peer."""
    roster_s: float | None = None
    """When that roster arrived."""
    saved_values: dict[bytes, bytes] = field(default_factory=dict[bytes, bytes])
    """The last few encoded values whose results this peer has saved, whether or not it then voted, by their digests."""
    undelivered: frozenset[PeerId] = frozenset()
    """The peers whose missing updates have left most means of the attempt `undelivered_in` with too little weight."""
    undelivered_in: int = 0
    """That attempt, or 0 if those peers sit out because of earlier rounds."""
    owner_failures: Counter[PeerId] = field(default_factory=Counter[PeerId])
    """In how many of this round's attempts this peer has given up on each owner."""
    wanted_since_s: float | None = None
    """When this peer first learnt that it or another peer wants an attempt, or None if none is wanted."""
    no_record_until_s: float = 0.0
    """Until this time, this voter does not ask for a record without updates."""
    is_update_held_back: bool = False
    """Whether this peer's trainer had too few steps for a secure sum when its update was due."""
    is_update_spent: bool = False
    """Whether a failed secure sum has spent this peer's update, and no other one will come in this round."""

    @property
    def is_attempting(self) -> bool:
        """Whether an attempt is running."""
        return self.phase is not RoundPhase.WAITING

    @property
    def is_forming(self) -> bool:
        """Whether an attempt is running that has no roster yet."""
        return self.phase is RoundPhase.FORMING

    def set_attempt(self, attempt: int) -> None:
        """Move to another attempt, without starting it yet."""
        self.attempt = attempt

    def begin_attempt(self) -> None:
        """Start the current attempt."""
        self.phase = RoundPhase.FORMING

    def finish_forming(self) -> None:
        """Note that the running attempt has its group. An attempt that has already ended stays ended."""
        if self.phase is RoundPhase.FORMING:
            self.phase = RoundPhase.IN_GROUP

    def end_attempt(self) -> None:
        """End the running attempt, whatever its outcome."""
        self.phase = RoundPhase.WAITING

    def want_attempt(self) -> None:
        """Note that somebody wants an attempt. The first request sets the time."""
        if self.wanted_since_s is None:
            self.wanted_since_s = monotonic_s()

    def clear_want(self) -> None:
        """Forget that an attempt was wanted."""
        self.wanted_since_s = None

    def note_held_back(self) -> None:
        """Note that this peer's trainer holds its update back until it has more steps."""
        self.is_update_held_back = True

    def note_spent(self) -> None:
        """Note that this peer has spent its only update of this round."""
        self.is_update_spent = True

    def set_call(self, call: Call) -> None:
        """Set whom this leader's status calls to join."""
        self.call = call

    def note_unclosed(self, ballot: Ballot | None) -> None:
        """Note that this peer begins to lead a ballot, or with None, that it goes on to choose a value."""
        self.unclosed = ballot

    def note_roster(self, roster: Roster) -> None:
        """Note a roster that includes this peer."""
        self.roster = roster
        self.roster_s = monotonic_s()

    def note_saved(self, digest: bytes, encoded: bytes) -> None:
        """Note that this peer has saved the results of a value, and can serve them."""
        self.saved_values[digest] = encoded
        if len(self.saved_values) > _MAX_SAVED_VALUES:
            oldest = next(iter(self.saved_values))
            del self.saved_values[oldest]

    def note_undelivered(self, attempt: int, peers: frozenset[PeerId]) -> None:
        """Note the peers whose missing updates have made an attempt fail, if there are any."""
        if peers:
            # Those that already sit out stay out, or two groups could take turns in failing the attempts.
            self.undelivered = self.sitting_out | peers
            self.undelivered_in = attempt

    @property
    def sitting_out(self) -> frozenset[PeerId]:
        """The peers whose updates the current attempt does without, so that the others have most of its weight."""
        is_recent = self.attempt <= self.undelivered_in + _ATTEMPTS_SAT_OUT
        return self.undelivered if is_recent else frozenset()

    def note_failed_owners(self, owners: Set[PeerId]) -> None:
        """Note the owners that this peer has given up on in one attempt."""
        self.owner_failures.update(owners)

    def note_lost_leader(self, leader: PeerId) -> None:
        """Note that the stream to a leader broke."""
        self.lost_leaders.add(leader)

    def postpone_records(self, pause_s: float) -> None:
        """Ask for no record without updates during the next `pause_s` seconds."""
        self.no_record_until_s = monotonic_s() + pause_s

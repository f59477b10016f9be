"""A peer's input to a round, and the ways in which an attempt can end for it. Data only."""

from dataclasses import dataclass, field

from swarm.chain.records import Decided
from swarm.net import wire
from swarm.sovereignty.privacy import Receipt
from swarm.storage.head import Successor
from swarm.vector.grid import Writable


@dataclass
class Offer:
    """A peer's input to a round: the same for all its attempts."""

    x_N: Writable
    """Update plus residual of the round's fragment. The vector may be longer: read it by the round's grid."""
    tokens: int
    tokens_per_s: float = 0.0
    receipt: Receipt | None = None
    """A receipt for the privacy budget that the update has cost, if the peer trains with differential privacy."""
    ballots: set[wire.Ballot] = field(default_factory=set[wire.Ballot])
    """Attempts whose all-reduce the update went into. Only their rosters can have counted it."""
    is_spent: bool = False
    """Whether the update's self-mask went out in a secure sum. It can then be in that sum only, and in no other one."""
    is_withheld: bool = False
    """Whether the gate kept the update out of a secure sum. Later joins then announce no update, since such a sum waits
    for every announced one."""
    has_diverged: bool = False
    """Whether the gate kept the update out of a plain mean for its numbers, which no later attempt changes."""
    is_damaged: bool = False
    """Whether a bit had flipped in the base that the trainer took its weights from."""


@dataclass(frozen=True)
class Committed:
    """The round is decided; `successor` is the state it leads to."""

    decided: Decided
    successor: Successor


@dataclass(frozen=True)
class Aborted:
    """The attempt failed, and this peer has not voted in it."""

    reason: str


@dataclass(frozen=True)
class InDoubt:
    """This peer voted in this attempt and holds no record yet."""

    reason: str


Outcome = Committed | Aborted | InDoubt

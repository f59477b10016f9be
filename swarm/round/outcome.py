"""A round's input from the trainer, and the ways in which an attempt can end."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from swarm.chain.records import Decided
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.round.scorer import Scorer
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
    rms: float | None = None
    """The largest of a chunk, if adding the residual has measured it. It saves the gate's first pass."""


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


class AttemptError(Exception):
    """An attempt cannot go on for this peer, and no other peer has broken a rule."""


@dataclass(frozen=True)
class ComputedState:
    """The results of an attempt, and the state that they lead to, before any proposal names them."""

    chunk_digests: tuple[bytes, ...]
    results: Sequence[Buffer]
    successor: Successor


@dataclass(frozen=True)
class HeldOutScore:
    """The loss of a round's base on the run's held-out text."""

    term: int
    round: int
    loss: float


class TrainerLink(Protocol):
    """The trainer's side of the open round."""

    @property
    def offer(self) -> Offer | None:
        """This peer's update, once it is ready."""
        ...

    @property
    def scorer(self) -> Scorer | None:
        """Scores candidate bases for the quality floor."""
        ...

    @property
    def held_out(self) -> HeldOutScore | None: ...

    async def until_offer(self) -> None:
        """Returns when `offer` is ready."""
        ...

    def hurry(self) -> None:
        """Asks for the update after the current step."""
        ...

    def keep_training(self) -> bool:
        """Lets a trainer that waits for this round's result make more steps. False if it is at work already."""
        ...

    def start_over(self) -> None:
        """Gives `offer` up, and trains anew from the head with other batches."""
        ...


class NoTrainer:
    """The link of an auxiliary peer, whose offer never comes."""

    offer = scorer = held_out = None

    async def until_offer(self) -> None:
        await asyncio.Event().wait()

    def hurry(self) -> None:
        return None

    def keep_training(self) -> bool:
        return False

    def start_over(self) -> None:
        return None

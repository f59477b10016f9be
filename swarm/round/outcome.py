"""Defines what a round takes from the trainer (`Offer`, `TrainerLink`), and how an attempt can end (`Outcome`)."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from swarm.chain.records import Decided
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.round.votes.scorer import Scorer
from swarm.sovereignty.privacy import Receipt
from swarm.storage.head import Successor
from swarm.vector.grid import Writable
from swarm.vector.optimizer_settings import OptimizerSettings


@dataclass
class Offer:
    """A peer's input to a round. Its vector stays the same in all attempts, and its flags track its fate."""

    x_N: Writable
    """The update plus the residual of the round's fragment. It may be longer, so read it by the round's grid."""
    tokens: int
    tokens_per_s: float = 0.0
    receipt: Receipt | None = None
    """A receipt for the privacy budget that the update has cost, if the peer trains with differential privacy."""
    ballots: set[wire.Ballot] = field(default_factory=set[wire.Ballot])
    """The attempts whose all-reduce the update has entered. Only their rosters can have counted it."""
    is_spent: bool = False
    """Whether this peer has revealed the mask that kept the update's secure sum unreadable (its *self-mask*). The
    update may then count in that sum, and in no other."""
    is_withheld: bool = False
    """Whether the gate kept the update out of a secure sum. Later joins then announce no update, because such a sum
    waits for every announced one."""
    is_short: bool = False
    """Whether it holds too few steps to hide the other updates in a secure sum, so that no join announces it."""
    has_diverged: bool = False
    """Whether the gate kept the update out of a plain mean because of its values, which no later attempt changes."""
    is_damaged: bool = False
    """Whether a bit had flipped in the base from which the trainer took its weights."""
    rms: float | None = None
    """The largest RMS of any chunk, if it was measured while the residual was added. This saves the gate a pass."""
    optimizer: OptimizerSettings | None = None
    """The settings that the trainer declares for the step on its gradients."""
    wants_momentum: bool = False
    """Whether the trainer asks for outer momentum."""
    first_batches: int = 0
    """The checksum of the trainer's first batches, or 0 if there is none."""
    wanted_round_s: float = 0.0
    """The length to which this peer asks to extend the rounds, or 0 if it does not."""


@dataclass(frozen=True)
class Committed:
    """The round is decided, and leads to the state `successor`."""

    decided: Decided
    successor: Successor


@dataclass(frozen=True)
class Aborted:
    """The attempt failed, and this peer has not voted in it."""

    reason: str


@dataclass(frozen=True)
class InDoubt:
    """The attempt failed after this peer had voted in it, so its value may be decided although no record has come."""

    reason: str


Outcome = Committed | Aborted | InDoubt


class AttemptError(Exception):
    """An attempt cannot continue for this peer, although no other peer has broken a rule."""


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
    """The term in which it was measured. A rollback begins a new term, where this round may have another base."""
    round: int
    loss: float


class TrainerLink(Protocol):
    """What the open round needs from the trainer."""

    @property
    def offer(self) -> Offer | None:
        """This peer's update, once it is ready."""
        ...

    @property
    def scorer(self) -> Scorer | None:
        """The scorer of candidate bases, for quality votes."""
        ...

    @property
    def held_out(self) -> HeldOutScore | None:
        """The trainer's newest loss on the run's held-out text."""
        ...

    async def until_offer(self) -> None:
        """Wait until `offer` is ready."""
        ...

    def hurry(self) -> None:
        """Ask for the update after the current step."""
        ...

    def keep_training(self) -> bool:
        """Let a trainer that waits for this round's result make more steps. Return False if it is already at work."""
        ...

    def start_over(self) -> None:
        """Discard `offer`, and train again from the head with other batches."""
        ...


class NoTrainer:
    """The `TrainerLink` of an auxiliary peer, whose offer never comes."""

    offer = None
    scorer = None
    held_out = None

    async def until_offer(self) -> None:
        await asyncio.Event().wait()

    def hurry(self) -> None:
        return None

    def keep_training(self) -> bool:
        return False

    def start_over(self) -> None:
        return None

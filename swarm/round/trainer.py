"""The calls that rounds make to this peer's trainer. A peer without one, such as a witness, leaves the defaults."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from swarm.round.outcome import Offer
from swarm.round.scorer import Scorer


@dataclass(frozen=True)
class HeldOutScore:
    """The loss of a round's base on the run's held-out text."""

    term: int
    round: int
    loss: float


@dataclass
class TrainerSide:
    """Callbacks to the trainer, set by the engine."""

    scorer: Scorer | None = None
    """Scores candidate bases; None without held-out data or a quality floor."""
    train_on: Callable[[], bool] | None = None
    """Sends the trainer on if it waits for a round's result; None if the charter lets no island train."""
    start_over: "Callable[[], asyncio.Future[Offer]] | None" = None
    """Trains anew from the head, with other batches, after an update has diverged or was spent in vain."""
    held_out: HeldOutScore | None = None
    hurry: Callable[[], None] = lambda: None
    """Asks for the update after the current step."""

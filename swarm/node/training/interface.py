"""Defines what a node's rounds need from a trainer. `link.py` implements it for a trainer in another process."""

import asyncio
from dataclasses import dataclass
from typing import Protocol

from swarm.round.votes.scorer import Losses
from swarm.sovereignty.privacy import Receipt
from swarm.storage.head import Head
from swarm.vector.grid import Readable, Writable
from swarm.vector.optimizer_settings import OptimizerSettings


@dataclass(frozen=True)
class Update:
    """A trainer's work since its last update: its weights before minus its weights after, or else a mean gradient."""

    update_N: Writable
    """The vector, whose first elements are the round's fragment. The node may write to it until the next `begin`."""
    tokens: int
    tokens_per_s: float = 0.0
    """The trainer's pace, or 0 if it does not report one."""
    step_s: float = 0.0
    """How long the trainer's shortest step takes."""
    receipt: Receipt | None = None
    """The privacy spent so far, if the trainer uses differential privacy."""
    fragment_steps: int | None = None
    """The steps since the last update of the same fragment, or None if the trainer does not count them."""
    optimizer: OptimizerSettings | None = None
    """The settings of the trainer's optimizer, if the run applies them."""
    wants_momentum: bool = False
    """Whether the trainer asks for outer momentum."""
    first_batches: int = 0
    """The checksum of the trainer's first batches, or 0 if there is none."""


class Trainer(Protocol):
    """The source of updates. Every inner step is in at most one update."""

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        """Start training for the round after `head`, and return the future update. Call `release` first.

        The head may be released after this call, so a trainer that reads the base later must pin it.

        Args:
            seconds: How long to train, or None for the charter's number of steps.
            keeps_steps: Whether the steps since the last update are reapplied to the new base, and go into this update.
            is_fresh: Whether the inner optimizer forgets its state, because its steps led nowhere.
        """
        ...

    async def release(self) -> None:
        """Wait until the trainer is between two steps and can be given another base."""
        ...

    def pause(self) -> None:
        """Stop the inner steps until the next `begin`, because their base is stale. No update comes meanwhile."""
        ...

    def keep_training(self) -> None:
        """Let a trainer that waits for a base make more steps meanwhile. They go into its next update."""
        ...

    def finish(self) -> None:
        """Ask for the update after the current step."""
        ...

    async def score(self, base_N: Readable) -> Losses | None:
        """Return the loss of a base (float32 [N]) on the trainer's held-out data, or on pieces of that data.

        The loss is infinite instead of NaN, and None if the trainer has no such data.
        """
        ...

"""The interface between a node's rounds and a trainer's inner steps."""

import asyncio
from dataclasses import dataclass
from typing import Protocol

from swarm.round.scorer import Losses
from swarm.sovereignty.privacy import Receipt
from swarm.storage.head import Head
from swarm.vector.grid import Readable, Writable


@dataclass(frozen=True)
class Update:
    """The work of inner steps since the last update: weights before minus weights after (or a mean gradient), [N].

    The round's fragment lies in front. The engine takes the vector over and writes to it, until it asks the trainer to
    begin a round.
    """

    update_N: Writable
    tokens: int
    tokens_per_s: float = 0.0
    """0 if the trainer does not say."""
    step_s: float = 0.0
    """Seconds that the trainer's shortest step takes."""
    receipt: Receipt | None = None
    """States the differential privacy that was spent, from trainers that work under it."""


class Trainer(Protocol):
    """The source of updates. Every inner step is in one update at most."""

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps: bool = False, is_fresh: bool = False
    ) -> "asyncio.Future[Update]":
        """Trains for the round after `head`, for `seconds` or the charter's number of steps. Returns the coming update.

        Call `release` first. The head may be released after this call: a trainer pins the base that it reads later.

        Args:
            keeps: steps since the last update stay on top of the new base, and go into this update.
            is_fresh: the inner optimizer forgets its state, because its steps led nowhere.
        """
        ...

    async def release(self) -> None:
        """Waits until the trainer is between two steps and can be given another base."""
        ...

    def pause(self) -> None:
        """Ends the inner steps until the next `begin`, because their base is stale. No update comes meanwhile."""
        ...

    def keep_training(self) -> None:
        """Lets a trainer that waits for a base make steps meanwhile: they go into its next update."""
        ...

    def finish(self) -> None:
        """Asks for the update after the current step."""
        ...

    async def score(self, base_N: Readable) -> Losses | None:
        """The loss of a base, float32 [N], on held-out data, or the losses of its pieces.

        Infinite if the loss is no finite number, None if the trainer cannot tell.
        """
        ...

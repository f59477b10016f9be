"""Feeds inner steps with a peer's own text, mixed with the run's replay corpus at its share.

Shapes: a step takes b sequences. Each has L tokens, plus the token to predict.
"""

import numpy as np
import torch
from torch import Tensor

from peers.data.shards.replay import ReplayText
from peers.training.feed import Feed


class ReplayFeed:
    """A `Feed` in which replay takes the place of some sequences. The own text skips none. It is a context manager."""

    def __init__(self, own: Feed, replay: ReplayText) -> None:
        self._own = own
        self._replay = replay

    @property
    def taken(self) -> int:
        """The number of sequences of the peer's own text that steps have taken."""
        return self._own.taken

    def take(self, sequences: int) -> Tensor:
        """Return the next `sequences` sequences [b, L+1]. Raises DataError if a text is unreadable."""
        replayed = self._replay.draw(sequences)
        if not replayed:
            return self._own.take(sequences)

        parts = [torch.from_numpy(np.stack(replayed))]
        if len(replayed) < sequences:
            parts.append(self._own.take(sequences - len(replayed)))
        return self._own.pin(torch.cat(parts))

    def __enter__(self) -> ReplayFeed:
        return self

    def __exit__(self, *_: object) -> None:
        self._own.close()

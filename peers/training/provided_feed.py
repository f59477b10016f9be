"""Feeds the run's corpora to inner steps, and leaves out whatever the run has removed since it was drawn.

A `Feed` draws several batches ahead, which on a slow device is minutes of training. So each sequence is checked against
the charter's corpora only when a step takes it.

Shapes: a step takes b sequences. Each has L tokens, plus the token to predict.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from peers.data.shards.mixture import Mixture
from peers.data.shards.provided import NoShardError
from peers.machine.accelerator import Device
from peers.training.feed import Feed


class ProvidedFeed:
    """A `Feed` of the corpora that the charter names at the time of each step. It is a context manager."""

    def __init__(self, mixture: Mixture, device: Device, on_starved: Callable[[], None] = lambda: None) -> None:
        """`on_starved` is as for `Feed`."""
        self._mixture = mixture
        self._device = device
        self._on_starved = on_starved
        self._feed = Feed(mixture.batches(), device, 0, on_starved)

    @property
    def taken(self) -> int:
        """The number of sequences that steps have taken or passed over, which is how far `Mixture.starts` is used."""
        return self._feed.taken

    def take(self, sequences: int) -> Tensor | None:
        """Return the next `sequences` sequences [b, L+1], or None while the node offers no text of the charter.

        Raises:
            DataError: The text is unreadable.
        """
        parts: list[Tensor] = []
        missing = sequences
        while missing:
            try:
                tokens_bL = self._feed.take(missing)
            except NoShardError:
                self._draw_again()
                return None
            is_permitted_b = self._mixture.pop_permitted(missing)
            if not all(is_permitted_b):
                tokens_bL = tokens_bL[torch.tensor(is_permitted_b)]
            parts.append(tokens_bL)
            missing -= len(tokens_bL)
        return parts[0] if len(parts) == 1 else torch.cat(parts)  # joining would copy a pinned batch

    def _draw_again(self) -> None:
        """Replace a feed that has run out of text, and pass over the few sequences that it still had."""
        self._feed.close()
        taken = self._feed.taken + len(self._mixture.origins)
        self._mixture.origins.clear()
        self._feed = Feed(self._mixture.batches(), self._device, taken, self._on_starved)

    def __enter__(self) -> ProvidedFeed:
        return self

    def __exit__(self, *_: object) -> None:
        self._feed.close()

"""Draws batches of bytes from text files, for models whose tokens are bytes.

The batches depend only on the seed and the round. No state is kept between rounds, so a peer that restarts in round 7
draws the batches of round 7, and not those of round 0. This module does not import torch.

Shapes: B sequences of L bytes each, plus the byte to predict.
"""

from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from peers.data.text import Text
from swarm.errors import DataError


class ByteSampler:
    """A sampler of windows at uniformly random offsets in the concatenated texts, so larger files count for more."""

    def __init__(self, texts: Text | Sequence[Path], batch_size: int, sequence_length: int, seed: int) -> None:
        """Open the texts.

        Args:
            texts: the texts to draw from; files are read unchanged.
            batch_size: B, sequences per batch.
            sequence_length: L, bytes a sequence predicts.
            seed: any non-negative number; `own_seed` makes peers differ in it.

        Raises:
            DataError: there is no file, a file is unreadable, or all files together are too short.
        """
        self._text = join_texts(texts, sequence_length + 1)
        self._batch_size = batch_size
        self._sequence_length = sequence_length
        self._seed = seed

    def batches(self, round_number: int) -> Iterator[NDArray[np.int64]]:
        """Yield one round's [B, L+1] arrays of byte values without end. Raises DataError if a file changes."""
        random = np.random.default_rng((self._seed, round_number))
        while True:
            rows = [self._text.draw(random, self._sequence_length + 1) for _ in range(self._batch_size)]
            yield np.array([np.frombuffer(row, np.uint8) for row in rows], np.int64)


def join_texts(texts: Text | Sequence[Path], needed_bytes: int) -> Text:
    """Return the texts as one `Text`. Raises DataError if they are unreadable or shorter than `needed_bytes`."""
    if not isinstance(texts, Text):
        if not texts:
            raise DataError("no text files to train on")
        texts = Text.of_files(texts)
    if len(texts) < needed_bytes:
        raise DataError(f"all text together has {len(texts)} bytes; a training sequence needs {needed_bytes}")
    return texts


def own_seed(seed: int, peer: str) -> int:
    """Derive a peer's own seed, so that peers with the same data draw different batches, also after a restart."""
    return int.from_bytes(sha256(f"{seed} {peer}".encode()).digest()[:8])

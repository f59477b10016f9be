"""Draws byte-level batches from text files, the same for the same seed and round.

Shapes: B sequences of L bytes each, plus the byte to predict. No state is kept between rounds: a peer that restarts in
round 7 draws the batches of round 7, not those of round 0. Imports no torch.
"""

from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from peers.data.text import Text
from swarm.errors import DataError


class ByteSampler:
    """Draws windows of bytes from anywhere in the texts. A file counts by its size, and texts follow each other."""

    def __init__(self, texts: Text | Sequence[Path], batch_size: int, sequence_length: int, seed: int) -> None:
        """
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
        """An endless stream of [B, L+1] arrays of byte values 0..255 for one round. Raises DataError if data change."""
        random = np.random.default_rng((self._seed, round_number))
        while True:
            rows = [self._text.draw(random, self._sequence_length + 1) for _ in range(self._batch_size)]
            yield np.array([np.frombuffer(row, np.uint8) for row in rows], np.int64)


def join_texts(texts: Text | Sequence[Path], needed_bytes: int) -> Text:
    """The texts as one. Raises DataError if they are unreadable or have fewer than `needed_bytes`."""
    if not isinstance(texts, Text):
        if not texts:
            raise DataError("no text files to train on")
        texts = Text.of_files(texts)
    if len(texts) < needed_bytes:
        raise DataError(f"all text together has {len(texts)} bytes; a training sequence needs {needed_bytes}")
    return texts


def own_seed(seed: int, peer: str) -> int:
    """A seed for one peer: peers with the same data and seed draw different batches, and the same after a restart."""
    return int.from_bytes(sha256(f"{seed} {peer}".encode()).digest()[:8])

"""Draws windows of text for continued pre-training by their number, so that a resumed stage draws the same ones.

Shapes: L tokens of a window. No state is kept. Imports no torch, and knows no tokenizer.
"""

import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from peers.data.batches import as_one
from peers.data.text import Text
from peers.models.reading import Encode
from peers.privacy.extraction import Canary
from swarm.errors import DataError

_MAX_PIECES = 100
"""Pieces of text drawn for one window. Text that fills no window with so many has hardly any tokens."""


class Windows:
    """A torch map-style data set of [L] input ids, which are their own labels. A file counts by its size."""

    def __init__(
        self,
        texts: Text | Sequence[Path],
        encode: Encode,
        bytes_per_token: int,
        *,
        count: int,
        length: int,
        seed: int,
        planted: Mapping[int, bytes],
    ) -> None:
        """
        Args:
            texts: the texts to draw from; files are read unchanged.
            encode: turns text into tokens.
            bytes_per_token: bytes of text drawn for each wanted token; surplus tokens are cut off.
            count: the number of windows.
            length: L.
            seed: of the windows' places.
            planted: text to put into some windows, by the window's number.

        Raises:
            DataError: there is no file, a file cannot be read, or all files together are shorter than a window.
        """
        self._text = as_one(texts, length)
        self._encode, self._bytes_per_token = encode, bytes_per_token
        self._count, self._length, self._seed, self._planted = count, length, seed, planted

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, number: int) -> dict[str, Any]:
        """Raises DataError if the text has hardly any tokens, or a file has changed."""
        generator = np.random.default_rng((self._seed, number))
        window_L = np.array(self._draw(generator), np.int64)
        if number in self._planted:
            secret = self._encode(self._planted[number])[: self._length]
            at = int(generator.integers(self._length - len(secret) + 1))
            window_L[at : at + len(secret)] = secret
        return {"input_ids": window_L, "labels": window_L}

    def _draw(self, generator: np.random.Generator) -> list[int]:
        window: list[int] = []
        for _ in range(_MAX_PIECES):
            size = min(len(self._text), (self._length - len(window)) * self._bytes_per_token)
            start = int(generator.integers(len(self._text) - size + 1))
            window += self._encode(self._text.read(start, size))
            if len(window) >= self._length:
                return window[: self._length]
        raise DataError("the stage's data has hardly any text in it")


def places(planted: Sequence[Canary], insertions: int, count: int, seed: int) -> dict[int, bytes]:
    """Text of canaries by window; each canary gets `insertions` of `count` windows."""
    lines = [canary.text.encode() for canary in planted for _ in range(insertions)]
    return dict(zip(random.Random(seed).sample(range(count), len(lines)), lines, strict=True))

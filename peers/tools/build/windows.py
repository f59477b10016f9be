"""Draws the training sequences of a build's continued pre-training, and plants canaries in some of them.

A *window* is one sequence of tokens from a random position in the text. A *canary* is a random secret, by which the
build's quality check later tests whether the model memorises its data.
"""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from peers.data.batches import join_texts
from peers.data.text import Text
from peers.models.reading import Encode
from peers.privacy.extraction import Canary
from peers.tools.build.decontamination import HeldOutFilter
from swarm.errors import DataError

_MAX_DRAWS = 100
"""The number of pieces of text that may be drawn for one window. Text that needs more has hardly any tokens."""


@dataclass
class Windows:
    """A torch map-style data set of random windows of text, each of L token ids that are also its labels.

    A file is drawn from in proportion to its size. A window depends only on the seed and its number, so that a resumed
    stage sees the same ones. The constructor raises DataError if there is no file, a file cannot be read, or all files
    together are shorter than a window.
    """

    texts: Text | Sequence[Path]
    """The text, or files that are read without any conversion."""
    encode: Encode
    bytes_per_token: int
    """The bytes of text drawn for each wanted token. Surplus tokens are cut off."""
    count: int
    length: int
    """The number of tokens in a window, L."""
    seed: int
    planted: Mapping[int, bytes]
    """The canaries to write into some windows, by the window's number."""
    held_out: HeldOutFilter | None = None
    """Cuts the text that the member's peer holds out from the windows."""

    def __post_init__(self) -> None:
        self._text = join_texts(self.texts, self.length)

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, number: int) -> dict[str, Any]:
        """Return one window. Raises DataError if the text has hardly any tokens, or a file has changed."""
        generator = np.random.default_rng((self.seed, number))
        window_L = np.array(self._draw(generator), np.int64)
        if number in self.planted:
            secret = self.encode(self.planted[number])[: self.length]
            start = int(generator.integers(self.length - len(secret) + 1))
            window_L[start : start + len(secret)] = secret
        return {"input_ids": window_L, "labels": window_L}

    def _draw(self, generator: np.random.Generator) -> list[int]:
        window: list[int] = []
        for _ in range(_MAX_DRAWS):
            missing_tokens = self.length - len(window)
            size_bytes = min(len(self._text), missing_tokens * self.bytes_per_token)
            window += self.encode(self._draw_piece(generator, size_bytes))
            if len(window) >= self.length:
                return window[: self.length]
        exception = "" if self.held_out is None else ", apart from repetitions of the text that your peer holds out"
        raise DataError(f"the stage's data has hardly any text in it{exception}")

    def _draw_piece(self, generator: np.random.Generator, size_bytes: int) -> bytes:
        start = self._text.draw_offset(generator, size_bytes)
        if self.held_out is None:
            return self._text.read(start, size_bytes)
        return self.held_out.read_allowed(self._text, start, size_bytes)


def place_canaries(planted: Sequence[Canary], insertions: int, count: int, seed: int) -> dict[int, bytes]:
    """Assign each canary to `insertions` of `count` windows at random, and return the texts by window number."""
    texts = [canary.text.encode() for canary in planted for _ in range(insertions)]
    windows = random.Random(seed).sample(range(count), len(texts))
    return dict(zip(windows, texts, strict=True))

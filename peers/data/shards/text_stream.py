"""Presents the plain text of some shards as one long stream of tokens, which `sampler.py` cuts into sequences.

A *shard* is a file of tokens with an index of its documents. The last tokens of each long shard are *held out*: they
are not part of the stream, so no peer trains on them, and serve to measure the loss instead (`held_out.py`). The stream
also skips the passages that a peer has pinned (`pinned.py`), which leaves several *segments* of a shard.

Shapes: S segments; D documents of a shard; T held-out tokens of a shard; sequences of L tokens plus the one to predict.
"""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from peers.data.shards.held_out import count_held_out_tokens
from peers.data.shards.layout import Shard, files_of
from peers.data.shards.pinned import Pins
from peers.data.text import OpenFile


class _TextShard(NamedTuple):
    """A shard of plain text, whose training tokens are followed by its held-out tokens."""

    path: Path
    tokens_file: Path
    dtype: np.dtype[Any]
    training_tokens: int


class _Segment(NamedTuple):
    """Consecutive training tokens of a shard."""

    shard: _TextShard
    start: int
    end: int


class TokenAddress(NamedTuple):
    """The location of one token on the disk."""

    file: Path
    token_bytes: Any
    """The size of a token in that file."""
    offset: int
    """The number of tokens before it."""


class TextStream:
    """The training tokens of those shards that hold plain text, one shard after another. Methods raise DataError."""

    def __init__(
        self, paths: Sequence[Path], sequence_length: int, open_tokens: Callable[[Path], OpenFile], pins: Pins
    ) -> None:
        """Read the shards' indices. `sequence_length` is L, and `open_tokens` opens a shard's file of tokens."""
        self._length = sequence_length
        self._open_tokens = open_tokens
        shards = _find_text_shards(paths, sequence_length, pins)
        self._shards = {shard.path: shard for shard in shards}
        self._segments = [segment for shard in shards for segment in _find_segments(shard, pins)]
        self._ends_S = np.cumsum([segment.end - segment.start for segment in self._segments], dtype=np.int64)
        """The offset in the stream at which each segment ends."""
        self.paths = [shard.path for shard in shards]
        """The shards that hold plain text."""
        self.tokens = int(self._ends_S[-1]) if self._segments else 0
        """The length of the stream."""

    def read_sequence(self, start: int) -> tuple[NDArray[np.int64], TokenAddress]:
        """Return the L+1 tokens from an offset in the stream, which may span shards, and the address of the first."""
        index = int(np.searchsorted(self._ends_S, start, side="right"))
        shard, _, end = self._segments[index]
        offset = end - (int(self._ends_S[index]) - start)
        address = TokenAddress(shard.tokens_file, shard.dtype.itemsize, offset)

        sequence_L = np.empty(self._length + 1, np.int64)
        filled = 0
        while True:
            count = min(end - offset, len(sequence_L) - filled)
            sequence_L[filled : filled + count] = self._read(shard, offset, count)
            filled += count
            if filled == len(sequence_L):
                return sequence_L, address
            index += 1
            shard, offset, end = self._segments[index]

    def held_out_offsets(self, path: Path) -> NDArray[np.int64]:
        """Return where a shard's held-out tokens are, without the documents that have a duplicate in the corpus."""
        shard = Shard(path)
        start = self._shards[path].training_tokens

        # Count each document's tokens after `start`, which gives 0 for those that end earlier.
        held_out_lengths_D = np.diff(shard.ends_D.clip(start), prepend=start)
        has_duplicate_T = np.repeat(shard.has_duplicate_D, held_out_lengths_D)
        return start + np.flatnonzero(~has_duplicate_T)

    def read_at(self, path: Path, offsets_L: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return a shard's tokens at some ascending offsets."""
        first = int(offsets_L[0])
        tokens_T = self._read(self._shards[path], first, int(offsets_L[-1]) + 1 - first)
        return tokens_T[offsets_L - first]

    def _read(self, shard: _TextShard, offset: int, count: int) -> NDArray[np.int64]:
        token_bytes = shard.dtype.itemsize
        data = self._open_tokens(shard.tokens_file).read(offset * token_bytes, count * token_bytes)
        return np.frombuffer(data, shard.dtype).astype(np.int64)


def _find_text_shards(paths: Sequence[Path], sequence_length: int, pins: Pins) -> list[_TextShard]:
    """Return those of the shards that hold plain text. Raises DataError."""
    text_shards: list[_TextShard] = []
    for path in paths:
        shard = Shard(path)
        if shard.has_conversations:
            continue
        tokens = len(shard.tokens_T)
        [held_out_tokens] = count_held_out_tokens(np.array([tokens], np.int64), sequence_length).tolist()
        if pins.replaces_split(path):
            held_out_tokens = 0
        tokens_file, _ = files_of(path)
        text_shards.append(_TextShard(path, tokens_file, shard.tokens_T.dtype, tokens - held_out_tokens))
    return text_shards


def _find_segments(shard: _TextShard, pins: Pins) -> Iterator[_Segment]:
    """Yield the parts of a shard's training tokens that lie between pinned passages."""
    start = 0
    for skip_start, skip_end in pins.skipped.get(shard.path.name, ()):
        end = min(skip_start, shard.training_tokens)
        if start < end:
            yield _Segment(shard, start, end)
        start = max(start, skip_end)
    if start < shard.training_tokens:
        yield _Segment(shard, start, shard.training_tokens)

"""Presents the plain text of some shards as one long stream of tokens, which `sampler.py` cuts into sequences.

A *shard* is a file of tokens with an index of its documents. The last tokens of each long shard are *held out*: they
are not part of the stream, so no peer trains on them, and serve to measure the loss instead (`held_out.py`).

Shapes: S shards; D documents of a shard; T held-out tokens of a shard; sequences of L tokens plus the one to predict.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from peers.data.shards.held_out import count_held_out_tokens
from peers.data.shards.layout import Shard, files_of
from peers.data.text import OpenFile


class _TextShard(NamedTuple):
    """A shard of plain text, whose training tokens are followed by its held-out tokens."""

    path: Path
    tokens_file: Path
    dtype: np.dtype[Any]
    training_tokens: int
    held_out_tokens: int


class TokenAddress(NamedTuple):
    """The location of one token on the disk."""

    file: Path
    token_bytes: Any
    """The size of a token in that file."""
    offset: int
    """The number of tokens before it."""


class TextStream:
    """The training tokens of those shards that hold plain text, one shard after another. Methods raise DataError."""

    def __init__(self, paths: Sequence[Path], sequence_length: int, open_tokens: Callable[[Path], OpenFile]) -> None:
        """Read the shards' indices. `sequence_length` is L, and `open_tokens` opens a shard's file of tokens."""
        self._length = sequence_length
        self._open_tokens = open_tokens
        self._shards = _find_text_shards(paths, sequence_length)
        self._ends_S = np.cumsum([shard.training_tokens for shard in self._shards], dtype=np.int64)
        """The offset in the stream at which each shard ends."""
        self.paths = [shard.path for shard in self._shards]
        """The shards that hold plain text."""
        self.tokens = int(self._ends_S[-1]) if self._shards else 0
        """The length of the stream."""

    def read_sequence(self, start: int) -> tuple[NDArray[np.int64], TokenAddress]:
        """Return the L+1 tokens from an offset in the stream, which may span shards, and the address of the first."""
        shard_index = int(np.searchsorted(self._ends_S, start, side="right"))
        shard = self._shards[shard_index]
        shard_start = int(self._ends_S[shard_index]) - shard.training_tokens
        offset = start - shard_start
        address = TokenAddress(shard.tokens_file, shard.dtype.itemsize, offset)

        sequence_L = np.empty(self._length + 1, np.int64)
        filled = 0
        while filled < len(sequence_L):
            shard = self._shards[shard_index]
            count = min(shard.training_tokens - offset, len(sequence_L) - filled)
            sequence_L[filled : filled + count] = self._read(shard, offset, count)
            filled += count
            shard_index += 1
            offset = 0
        return sequence_L, address

    def read_held_out(self, shard_index: int) -> NDArray[np.int64]:
        """Return the held-out tokens of one of `paths`, without the documents that have a duplicate in the corpus."""
        text_shard = self._shards[shard_index]
        shard = Shard(text_shard.path)
        start = text_shard.training_tokens
        tokens_T = self._read(text_shard, start, text_shard.held_out_tokens)

        # Count each document's tokens after `start`, which gives 0 for those that end earlier.
        held_out_lengths_D = np.diff(shard.ends_D.clip(start), prepend=start)
        has_duplicate_T = np.repeat(shard.has_duplicate_D, held_out_lengths_D)
        return tokens_T[~has_duplicate_T]

    def _read(self, shard: _TextShard, offset: int, count: int) -> NDArray[np.int64]:
        token_bytes = shard.dtype.itemsize
        data = self._open_tokens(shard.tokens_file).read(offset * token_bytes, count * token_bytes)
        return np.frombuffer(data, shard.dtype).astype(np.int64)


def _find_text_shards(paths: Sequence[Path], sequence_length: int) -> list[_TextShard]:
    """Return those of the shards that hold plain text. Raises DataError."""
    text_shards: list[_TextShard] = []
    for path in paths:
        shard = Shard(path)
        if shard.has_conversations:
            continue
        tokens = len(shard.tokens_T)
        [held_out_tokens] = count_held_out_tokens(np.array([tokens], np.int64), sequence_length).tolist()
        tokens_file, _ = files_of(path)
        text_shards.append(
            _TextShard(path, tokens_file, shard.tokens_T.dtype, tokens - held_out_tokens, held_out_tokens)
        )
    return text_shards

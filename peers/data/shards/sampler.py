"""Draws training batches from packed shards, with every token once per epoch and in an order that depends on the seed.

A *shard* is a file of tokens with an index of its documents. The shards of plain text are treated as one long stream of
tokens. Each epoch cuts the stream into sequences and shuffles them. The seed and the epoch decide both the offset of
the first cut and the order, so different peers get different sequences. A restart needs only the number of sequences
that were drawn before.

The last sequences of each long shard are held out. No peer trains on them, and those of their documents that have no
duplicate are scored (`held_out.py`).

Shards of conversations are not part of the stream. Their sequences (`conversations.py`) are shuffled with the others.

Shapes: S shards; D documents of a shard; B sequences of L tokens each plus the one to predict; H held-out sequences.
"""

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from peers.data.shards.conversations import Conversations, open_tokens_file
from peers.data.shards.held_out import HELD_OUT_SEQUENCES, count_held_out_tokens
from peers.data.shards.layout import Shard, files_of
from peers.data.shards.order import permute
from swarm.errors import DataError

_MAX_OPEN_FILES = 256
"""The number of files that stay open. A corpus may have more shards than a process may open files."""


class TooShortError(DataError):
    """The shards do not contain a single sequence to train on."""


class _TextShard(NamedTuple):
    """A shard of plain text, whose training tokens are followed by its held-out tokens."""

    path: Path
    tokens_file: Path
    dtype: np.dtype[Any]
    training_tokens: int
    held_out_tokens: int


class PackedSampler:
    """An endless source of shuffled batches from some shards, which can resume where an earlier sampler stopped."""

    def __init__(
        self, shards: Sequence[Path], batch_size: int, sequence_length: int, seed: int, drawn: int = 0
    ) -> None:
        """Read the shards' indices.

        Args:
            shards: their paths, without suffixes.
            batch_size: B.
            sequence_length: L.
            seed: this peer's seed. Another seed gives other sequences.
            drawn: the number of sequences that an earlier sampler has drawn.

        Raises:
            DataError: a shard is missing or damaged.
            TooShortError: all shards have too few tokens, and no conversation fits.
        """
        self.drawn = drawn
        """The number of sequences drawn so far. Pass it to the next sampler in order to resume."""
        self.starts: list[tuple[Path, Any, int] | None] = []
        """For each sequence of the last batch, its file, the size of a token and its offset, or None for chat data."""
        self._batch_size = batch_size
        self._length = sequence_length
        self._seed = seed
        # Files are read, not mapped, so that one which is cut short gives an error with its name instead of a signal.
        self._open_file = lru_cache(_MAX_OPEN_FILES)(open_tokens_file)

        self._text_shards = _find_text_shards(shards, sequence_length)
        self._ends_S = np.cumsum([shard.training_tokens for shard in self._text_shards], dtype=np.int64)
        text_paths = {shard.path for shard in self._text_shards}
        chat_paths = [path for path in shards if path not in text_paths]
        self._conversations = Conversations(chat_paths, sequence_length, seed, self._open_file)
        self.warnings = self._conversations.warnings
        """Warnings about data that is cut or skipped."""

        tokens = int(self._ends_S[-1]) if self._text_shards else 0
        self._text_sequences = 0
        """The number of sequences of plain text in an epoch."""
        if tokens > sequence_length:
            # One sequence fewer than would fit leaves room to shift the first cut.
            self._text_sequences = max(1, tokens // sequence_length - 1)
        elif self._text_shards or not chat_paths:
            subject = "the text beside the conversations is left out: it" if chat_paths else "all text together"
            self.warnings.append(f"{subject} has {tokens:,} tokens; a training sequence needs {sequence_length + 1:,}")

        self.count = self._text_sequences + len(self._conversations.trained)
        """The number of sequences in an epoch."""
        if not self.count:
            raise TooShortError("; ".join(self.warnings))
        spare_tokens = tokens - self._text_sequences * sequence_length
        self._first_cut_choices = max(1, min(sequence_length, spare_tokens))
        """The number of offsets at which an epoch's first sequence may begin."""

    @property
    def epoch(self) -> int:
        """The epoch of the next sequence."""
        return self.drawn // self.count

    def batches(self) -> Iterator[NDArray[np.int64]]:
        """Yield [B, L+1] arrays of tokens without end. Raises DataError if a shard changes."""
        while True:
            numbers_B = np.arange(self.drawn, self.drawn + self._batch_size)
            self.drawn += self._batch_size
            self.starts = []
            locations = self._locate(numbers_B).tolist()
            yield np.stack([self._read_sequence(index, first_cut) for index, first_cut in locations])

    def held_out(self) -> NDArray[np.int64]:
        """Return [H, L+1] tokens that are in no batch. H is 0 if there is little text. Raises DataError."""
        scored_tokens = lru_cache(1)(self._read_scored_tokens)
        text_windows: list[tuple[int, int]] = []  # the shard and the offset of each held-out sequence of plain text
        for shard_index in range(len(self._text_shards)):
            last_start = len(scored_tokens(shard_index)) - self._length
            text_windows += [(shard_index, start) for start in range(0, last_start, self._length)]

        # Take evenly spaced sequences. Rounding the stride down can leave out the last ones, which would be the
        # conversations. For plain text alone we still round down, because released peers do.
        chat_sequences = self._conversations.held_out
        count = len(text_windows) + len(chat_sequences)
        stride = max(1, count // HELD_OUT_SEQUENCES)
        if len(chat_sequences):
            stride = math.ceil(count / HELD_OUT_SEQUENCES)

        sequences: list[NDArray[np.int64]] = []
        for number in range(0, count, stride)[:HELD_OUT_SEQUENCES]:
            if number < len(text_windows):
                shard_index, start = text_windows[number]
                sequences.append(scored_tokens(shard_index)[start : start + self._length + 1])
            else:
                sequences.append(chat_sequences[number - len(text_windows)])
        return np.stack(sequences) if sequences else np.empty((0, self._length + 1), np.int64)

    def _read_scored_tokens(self, shard_index: int) -> NDArray[np.int64]:
        """Return the held-out tokens of a shard of plain text, without the documents that have a duplicate."""
        text_shard = self._text_shards[shard_index]
        shard = Shard(text_shard.path)
        start = text_shard.training_tokens
        tokens = self._read(text_shard, start, text_shard.held_out_tokens)
        # Count each document's tokens after `start`, which gives 0 for those that end earlier. Then spread the
        # documents' flags over these tokens, and drop the flagged ones.
        held_out_lengths_D = np.diff(shard.ends_D.clip(start), prepend=start)
        return tokens[~np.repeat(shard.has_duplicate_D, held_out_lengths_D)]

    def _locate(self, numbers_B: NDArray[np.int64]) -> NDArray[np.int64]:
        """Find the sequences that are drawn as number `numbers_B`, counted over all epochs.

        Returns:
            [B, 2]: each sequence's index before shuffling, and the offset at which its epoch's first sequence begins.
            The offsets can differ, because a batch may span two epochs.
        """
        epochs_B, within_epoch_B = np.divmod(numbers_B, self.count)
        locations_B2 = np.empty((len(numbers_B), 2), np.int64)
        for epoch in np.unique(epochs_B):
            key = int.from_bytes(sha256(f"{self._seed} {epoch}".encode()).digest()[:8])
            in_epoch_B = epochs_B == epoch
            locations_B2[in_epoch_B, 0] = permute(within_epoch_B[in_epoch_B], self.count, key)
            locations_B2[in_epoch_B, 1] = key % self._first_cut_choices
        return locations_B2

    def _read_sequence(self, index: int, first_cut: int) -> NDArray[np.int64]:
        """Return the L+1 tokens of a sequence, and append to `starts`. Plain text may continue in the next shard."""
        if index >= self._text_sequences:
            self.starts.append(None)
            return self._conversations.trained[index - self._text_sequences]

        start = first_cut + index * self._length
        sequence_L = np.empty(self._length + 1, np.int64)
        filled = 0
        shard_index = int(np.searchsorted(self._ends_S, start, side="right"))
        while filled < len(sequence_L):
            shard = self._text_shards[shard_index]
            shard_start = int(self._ends_S[shard_index]) - shard.training_tokens
            offset = start + filled - shard_start
            if not filled:
                self.starts.append((shard.tokens_file, shard.dtype.itemsize, offset))
            count = min(shard.training_tokens - offset, len(sequence_L) - filled)
            sequence_L[filled : filled + count] = self._read(shard, offset, count)
            filled += count
            shard_index += 1
        return sequence_L

    def _read(self, shard: _TextShard, offset: int, count: int) -> NDArray[np.int64]:
        token_bytes = shard.dtype.itemsize
        data = self._open_file(shard.tokens_file).read(offset * token_bytes, count * token_bytes)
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

"""Draws training batches from packed shards, with every token once per epoch and in an order that depends on the seed.

A *shard* is a file of tokens with an index of its documents. The sequences of an epoch come from two sources:

1. The shards of plain text form one long stream of tokens (`text_stream.py`), which is cut into sequences. The *first
   cut*, the offset at which the first of them begins, varies with the seed and the epoch.
2. The shards of conversations are arranged into fixed sequences (`conversations.py`).

These sequences are numbered in that order, and each epoch shuffles their numbers. Different seeds thus give different
sequences, and a restart needs only the number of sequences that were drawn before.

Both sources also *hold out* a few sequences, on which no peer trains, for measuring the loss. If the shards' folder
has pinned those (`pinned.py`), the sampler follows the pins, so that no caller can train on them by mistake.

Shapes: B sequences of L tokens each plus the one to predict; H held-out sequences.
"""

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache
from hashlib import sha256
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from peers.data.shards.conversations import Conversations, open_tokens_file
from peers.data.shards.held_out import HELD_OUT_SEQUENCES
from peers.data.shards.order import permute
from peers.data.shards.pinned import NO_PINS, chat_sequences, read_pins, text_sequences
from peers.data.shards.text_stream import TextStream, TokenAddress
from swarm.errors import DataError

_MAX_OPEN_FILES = 256
"""The number of files that stay open. A corpus may have more shards than a process may open files."""


class TooShortError(DataError):
    """The shards do not contain a single sequence to train on."""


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
        self.starts: list[TokenAddress | None] = []
        """Where each sequence of the last batch begins. A sequence of conversations has no single place, so None."""
        self._batch_size = batch_size
        self._length = sequence_length
        self._seed = seed

        pins = read_pins(shards[0].parent) if shards else NO_PINS
        if pins.length != sequence_length:
            pins = NO_PINS
        names = {path.name for path in shards}
        self._pinned = [sample.passages for sample in pins.samples if names.intersection(sample.shards)]

        # Files are read, not mapped, so that one which is cut short gives an error with its name instead of a signal.
        open_tokens = lru_cache(_MAX_OPEN_FILES)(open_tokens_file)
        self._text = TextStream(shards, sequence_length, open_tokens, pins)
        text_paths = set(self._text.paths)
        chat_paths = [path for path in shards if path not in text_paths]
        self._conversations = Conversations(chat_paths, sequence_length, seed, open_tokens, pins)

        self._text_sequences = _count_text_sequences(self._text.tokens, sequence_length)
        self.count = self._text_sequences + len(self._conversations.trained)
        """The number of sequences in an epoch."""
        self.warnings = self._conversations.warnings
        """Sentences about data that is cut or skipped."""
        has_only_conversations = bool(chat_paths) and not text_paths
        expects_text = not has_only_conversations
        if expects_text and self._text_sequences == 0:  # The plain text is too short for even one sequence.
            subject = "the text beside the conversations is left out: it" if chat_paths else "all text together"
            needed = f"a training sequence needs {sequence_length + 1:,}"
            self.warnings.append(f"{subject} has {self._text.tokens:,} tokens; {needed}")
        if not self.count:
            raise TooShortError("; ".join(self.warnings))

    @property
    def epoch(self) -> int:
        """The epoch of the next sequence."""
        return self.drawn // self.count

    def batches(self) -> Iterator[NDArray[np.int64]]:
        """Yield [B, L+1] arrays of tokens without end. Raises DataError if a shard changes."""
        while True:
            numbers_B = np.arange(self.drawn, self.drawn + self._batch_size)
            self.drawn += self._batch_size
            self.starts = []  # `_read_sequence` appends the address of each sequence in this batch
            yield np.stack([self._read_sequence(index, first_cut) for index, first_cut in self._shuffle(numbers_B)])

    def held_out(self) -> NDArray[np.int64]:
        """Return [H, L+1] tokens that are in no batch. H is 0 if there is little text. Raises DataError."""
        if self._pinned:
            text = [sequence for passages in self._pinned for sequence in text_sequences(passages, self._length)]
            chat = [sequence for passages in self._pinned for sequence in chat_sequences(passages, self._length)]
            candidates = text + chat
            sequences = [candidates[number] for number in _select_held_out(len(text), len(chat))]
        else:
            text_places, chat = self.choose_held_out()
            sequences = [self._text.read_at(path, offsets_L) for path, offsets_L in text_places] + chat
        return np.stack(sequences) if sequences else np.empty((0, self._length + 1), np.int64)

    def choose_held_out(self) -> tuple[list[tuple[Path, NDArray[np.int64]]], list[NDArray[np.int64]]]:
        """Choose among the sequences that the shards hold out by position. Raises DataError.

        Returns:
            The shard and the tokens' offsets for each sequence of plain text, and the sequences of conversations.
        """
        held_out_offsets = lru_cache(1)(self._text.held_out_offsets)
        text_windows: list[tuple[Path, int]] = []  # the shard, and where the sequence begins in its held-out tokens
        for path in self._text.paths:
            last_start = len(held_out_offsets(path)) - self._length
            text_windows += [(path, start) for start in range(0, last_start, self._length)]

        text_places: list[tuple[Path, NDArray[np.int64]]] = []
        chat: list[NDArray[np.int64]] = []
        for number in _select_held_out(len(text_windows), len(self._conversations.held_out)):
            if number < len(text_windows):
                path, start = text_windows[number]
                text_places.append((path, held_out_offsets(path)[start : start + self._length + 1].copy()))
            else:
                chat.append(self._conversations.held_out[number - len(text_windows)])
        return text_places, chat

    def _shuffle(self, numbers_B: NDArray[np.int64]) -> Iterator[tuple[int, int]]:
        """Yield the index of the sequence, and the epoch's first cut, for each of some consecutive draws.

        Args:
            numbers_B: the numbers of the draws, counted over all epochs. They may span the end of an epoch.
        """
        # The *first cut* is the offset at which an epoch's first sequence begins, so that epochs cut differently.
        # It may use up the tokens that the sequences leave over, but moves by less than a whole sequence.
        spare_tokens = self._text.tokens - self._text_sequences * self._length
        possible_first_cuts = max(1, min(self._length, spare_tokens))

        epochs_B, within_epoch_B = np.divmod(numbers_B, self.count)
        for epoch in np.unique(epochs_B):
            key = int.from_bytes(sha256(f"{self._seed} {epoch}".encode()).digest()[:8])
            first_cut = key % possible_first_cuts
            for index in permute(within_epoch_B[epochs_B == epoch], self.count, key).tolist():
                yield index, first_cut

    def _read_sequence(self, index: int, first_cut: int) -> NDArray[np.int64]:
        """Return the L+1 tokens of a sequence, and append its address to `starts`."""
        if index >= self._text_sequences:
            self.starts.append(None)
            return self._conversations.trained[index - self._text_sequences]

        sequence, address = self._text.read_sequence(first_cut + index * self._length)
        self.starts.append(address)
        return sequence


def held_out_by_position(shards: Sequence[Path], length: int) -> NDArray[np.int64]:
    """Return `PackedSampler.held_out` for some shards, even if they are too short to train on. Raises DataError."""
    try:
        return PackedSampler(shards, 1, length, seed=0).held_out()
    except TooShortError:
        return np.empty((0, length + 1), np.int64)


def _count_text_sequences(tokens: int, sequence_length: int) -> int:
    """Return how many sequences an epoch cuts from this many tokens of plain text."""
    if tokens <= sequence_length:
        return 0
    # One sequence fewer than would fit leaves space to shift the first cut.
    return max(1, tokens // sequence_length - 1)


def _select_held_out(text_count: int, chat_count: int) -> range:
    """Return the numbers of a few evenly spaced held-out sequences. Those of plain text are numbered first."""
    count = text_count + chat_count
    stride = max(1, count // HELD_OUT_SEQUENCES)
    if chat_count:
        # Rounding the stride down can leave out the last sequences, which would be the conversations. For plain text
        # alone we still round down, because released peers do.
        stride = math.ceil(count / HELD_OUT_SEQUENCES)
    return range(0, count, stride)[:HELD_OUT_SEQUENCES]

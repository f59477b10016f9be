"""Arranges the conversations of some shards into training sequences, each conversation whole and with little padding.

Shards, the files of a tokenized corpus, hold conversations of any length, because they are written before a run's
sequence length is known. One that is longer than a sequence is cut here after its last whole answer that fits, as in
`peers.data.chat.template`. All conversations are assigned to sequences at once, from their lengths alone. Only an index
stays in memory, which takes 16 bytes per conversation and 8 per sequence.

A *span* locates a conversation: its offset among the tokens of all shards, and its number of tokens.

Every twentieth conversation of a shard is held out, whatever the peer and the context (`held_out.py`), unless the
peer has pinned others (`pinned.py`).

Shapes: C conversations; D conversations of one shard; R sequences of L tokens each, plus the token to predict.
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from peers.data.chat import Cause, ConversationTally
from peers.data.masks import is_target, sequence_of
from peers.data.shards.held_out import held_out_conversations
from peers.data.shards.layout import CHAT_TOKEN_TYPE, Shard, files_of
from peers.data.shards.manifest import read_manifest
from peers.data.shards.order import permute
from peers.data.shards.pinned import NO_PINS, Pins
from peers.data.text import OpenFile, open_file

_MIN_GAP_QUANTILE = 0.1
"""A gap that is shorter than this quantile of the conversations' lengths is unlikely to be filled."""


class Conversations:
    """The conversations of some shards, as sequences to train on and sequences that are held out."""

    def __init__(
        self,
        shards: Sequence[Path],
        length: int,
        seed: int,
        open_tokens: Callable[[Path], OpenFile],
        pins: Pins = NO_PINS,
    ) -> None:
        """Read the shards' indices, and assign every conversation to a sequence.

        Args:
            length: L.
            seed: decides which conversations share a sequence.
            open_tokens: opens a file of tokens.
            pins: the pins of the shards' folder.

        Raises:
            DataError: a shard is missing or damaged.
        """
        self._length = length
        self._open_tokens = open_tokens
        self._files = [files_of(path)[0] for path in shards]
        self._shard_starts = [0]
        """The offset of each shard's first token among the tokens of all shards."""
        self.count = 0
        """The number of conversations in the shards."""
        self._too_long = ConversationTally()

        training_spans = [np.empty((0, 2), np.int64)]
        held_out_spans = [np.empty((0, 2), np.int64)]
        for path in shards:
            shard = Shard(path)
            spans_D2 = self._add_shard(shard)
            is_held_D = held_out_conversations(len(spans_D2))
            if pins.replaces_split(path):
                is_held_D[:] = False
            is_pinned_D = np.zeros_like(is_held_D)
            pinned_starts = [start for start, _ in pins.skipped.get(path.name, ())]
            is_pinned_D[np.searchsorted(shard.ends_D, pinned_starts, side="right")] = True
            is_usable_D = (spans_D2[:, 1] > 0) & ~is_pinned_D
            training_spans.append(spans_D2[is_usable_D & ~is_held_D])
            held_out_spans.append(spans_D2[is_usable_D & is_held_D & ~shard.has_duplicate_D])
        self.trained = _Sequences(np.concatenate(training_spans), length, seed, self._read)
        self.held_out = _Sequences(np.concatenate(held_out_spans), length, 0, self._read)

    @property
    def warnings(self) -> list[str]:
        """Warnings that count the conversations that are cut or skipped."""
        remedy = f"the run's context is {self._length:,} tokens: shorten them, or found a run with longer sequences"
        return [f"{line} of {self.count:,}; {remedy}" for line in self._too_long.anonymous_lines]

    def _add_shard(self, shard: Shard) -> NDArray[np.int64]:
        """Count a shard's conversations. Return [D, 2]: where each begins, and how many of its tokens are used."""
        shard_start = self._shard_starts[-1]
        self._shard_starts.append(shard_start + len(shard.tokens_T))
        sizes_D = np.diff(shard.ends_D, prepend=0)
        starts_D = shard.ends_D - sizes_D + shard_start
        self.count += len(sizes_D)

        capacity = self._length + 1
        for index in np.flatnonzero(sizes_D > capacity):
            beginning_T = self._read(int(starts_D[index]), capacity + 1)
            sizes_D[index], cause = _cut_length(is_target(beginning_T))
            self._too_long.add(cause)
        return np.stack([starts_D, sizes_D], 1)

    def _read(self, start: int, count: int) -> NDArray[np.uint32]:
        shard_index = bisect_right(self._shard_starts, start) - 1
        offset = start - self._shard_starts[shard_index]
        token_bytes = np.dtype(CHAT_TOKEN_TYPE).itemsize
        file = self._open_tokens(self._files[shard_index])
        return np.frombuffer(file.read(offset * token_bytes, count * token_bytes), CHAT_TOKEN_TYPE)


def length_warnings(folder: Path, length: int) -> list[str]:
    """Return warnings about a corpus's conversations that exceed a context of `length` tokens. Raises DataError."""
    corpus = read_manifest(folder)
    shards = [folder / shard.name for shard in corpus.shards if shard.targets]
    conversations = Conversations(shards, length, 0, lru_cache(1)(open_tokens_file))
    return [f"corpus {corpus.name}: {sentence}" for sentence in conversations.warnings]


def open_tokens_file(path: Path) -> OpenFile:
    """Open a shard's file of tokens. Raises DataError."""
    return open_file(path, str(path))


class _Sequences:
    """A list of R sequences, each of which holds some whole conversations and is read from the disk on demand."""

    def __init__(
        self, spans_C2: NDArray[np.int64], length: int, seed: int, read: Callable[[int, int], NDArray[np.uint32]]
    ) -> None:
        count = len(spans_C2)
        shuffled_C2 = spans_C2[permute(np.arange(count), count, seed)]
        order_C, self._ends_R = fill_sequences(shuffled_C2[:, 1], length + 1)
        self._spans_C2 = shuffled_C2[order_C]
        self._length = length
        self._read = read

    def __len__(self) -> int:
        return len(self._ends_R)

    def __getitem__(self, index: int) -> NDArray[np.int64]:
        """Return [L+1] tokens with masks. Raises DataError if a shard has changed."""
        first = self._ends_R[index - 1] if index else 0
        spans = self._spans_C2[first : self._ends_R[index]].tolist()
        return sequence_of((self._read(start, count) for start, count in spans), self._length)


def fill_sequences(sizes_C: NDArray[np.int64], capacity: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Distribute conversations over sequences of `capacity` tokens. Every size must be between 1 and `capacity`.

    Conversations are taken in their order, and each sequence is topped up with the later ones that fit its gap best.
    Sorting them would fill no better, and would give batches of only short or only long answers.

    Returns:
        The conversations' indices [C], sequence after sequence, and the offset in those where each sequence ends [R].
    """
    # `by_size_C` lists the conversations grouped by size, and in their original order within each group. The main loop
    # uses a group up from its front, and gaps are filled from its back. So once a size's unused count is 0, all of its
    # conversations that the loop has yet to reach have already filled gaps.
    by_size_C = np.argsort(sizes_C, kind="stable")
    counts_by_size = np.bincount(sizes_C)
    unused_counts: list[int] = counts_by_size.tolist()
    unused_ends: list[int] = np.cumsum(counts_by_size).tolist()  # for each size, an offset in `by_size_C`
    available_sizes = [size for size, count in enumerate(unused_counts) if count]
    min_gap = int(np.quantile(sizes_C, _MIN_GAP_QUANTILE)) if available_sizes else 0

    order = array("q")
    ends = array("q")
    free = capacity

    def place(index: int, size: int) -> None:
        nonlocal free
        order.append(index)
        free -= size
        unused_counts[size] -= 1
        if not unused_counts[size]:
            available_sizes.remove(size)

    for index, size in enumerate(map(int, sizes_C)):
        # If this conversation does not fit, or would leave a useless gap, top up the sequence and begin a new one.
        if unused_counts[size] and free < capacity and free - size < min_gap:
            while available_sizes and available_sizes[0] <= free:
                best_size = available_sizes[bisect_right(available_sizes, free) - 1]
                unused_ends[best_size] -= 1
                place(int(by_size_C[unused_ends[best_size]]), best_size)
            ends.append(len(order))
            free = capacity
        if unused_counts[size]:  # otherwise it has already filled a gap
            place(index, size)

    if free < capacity:
        ends.append(len(order))
    return np.array(order, np.int64), np.array(ends, np.int64)


def _cut_length(is_target_T: NDArray[np.bool_]) -> tuple[int, Cause]:
    """Return how many tokens of a long conversation to keep, and why. It keeps none if the prompt alone is too long.

    Args:
        is_target_T: the mask of its beginning, which is one token longer than a sequence can hold.
    """
    last_tokens_of_answers = np.flatnonzero(is_target_T[:-1] & ~is_target_T[1:])
    if len(last_tokens_of_answers):
        return int(last_tokens_of_answers[-1]) + 1, Cause.CUT_BEHIND
    if is_target_T[-2]:
        return len(is_target_T) - 1, Cause.CUT_INSIDE
    return 0, Cause.TOO_LONG

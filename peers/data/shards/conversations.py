"""Puts the conversations of some shards into sequences: each whole, and with little padding.

Shards hold conversations of any length, since a corpus is packed before a run's context is known. One that is longer
than a sequence is cut here, by the rule of peers.data.chat. All get their places at once, from their lengths
alone. Only an index stays in memory: 16 bytes a conversation, and 8 a sequence.

Every twentieth conversation of a shard is held out, whatever the peer and the context (held_out.py).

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
from peers.data.shards.layout import CONVERSATIONS, Shard, files_of
from peers.data.shards.manifest import read_manifest
from peers.data.shards.order import permute
from peers.data.text import OpenFile, open_file

_SHORT_SHARE = 0.1


class Conversations:
    """The conversations of some shards, as sequences to train on and sequences that are held out."""

    def __init__(self, shards: Sequence[Path], length: int, seed: int, piece_of: Callable[[Path], OpenFile]) -> None:
        """
        Args:
            length: L.
            seed: decides which conversations share a sequence.
            piece_of: opens a file of tokens.

        Raises:
            DataError: a shard is missing or torn.
        """
        self._length = length
        self._piece_of = piece_of
        self._files = [files_of(path)[0] for path in shards]
        self._firsts = [0]
        """The place of each shard's first token among the tokens of all."""
        self.count = 0
        self._long = ConversationTally()
        trained, held = [np.empty((0, 2), np.int64)], [np.empty((0, 2), np.int64)]
        for path in shards:
            spans_D2 = self._spans(shard := Shard(path))
            is_held_D, fits_D = held_out_conversations(len(spans_D2)), spans_D2[:, 1] > 0
            trained.append(spans_D2[fits_D & ~is_held_D])
            held.append(spans_D2[fits_D & is_held_D & ~shard.has_copy_D])
        self.trained = _Sequences(np.concatenate(trained), length, seed, self._read)
        self.held_out = _Sequences(np.concatenate(held), length, 0, self._read)

    @property
    def sentences(self) -> list[str]:
        """Warnings that count the conversations that are cut or skipped."""
        remedy = f"the run's context is {self._length:,} tokens: shorten them, or found a run with longer sequences"
        return [f"{line} of {self.count:,}; {remedy}" for line in self._long.anonymous_lines]

    def _spans(self, shard: Shard) -> NDArray[np.int64]:
        """[D, 2]: where each conversation begins, and how many of its tokens are used. Counts the long ones."""
        sizes_D = np.diff(shard.ends_D, prepend=0)
        starts_D = shard.ends_D - sizes_D + self._firsts[-1]
        self._firsts.append(self._firsts[-1] + len(shard.tokens_T))
        self.count += len(sizes_D)
        for long in np.flatnonzero(sizes_D > self._length + 1):
            sizes_D[long], cause = _cut(is_target(self._read(int(starts_D[long]), self._length + 2)))
            self._long.add(cause)
        return np.stack([starts_D, sizes_D], 1)

    def _read(self, start: int, count: int) -> NDArray[np.uint32]:
        number, size = bisect_right(self._firsts, start) - 1, np.dtype(CONVERSATIONS).itemsize
        piece = self._piece_of(self._files[number])
        return np.frombuffer(piece.read((start - self._firsts[number]) * size, count * size), CONVERSATIONS)


def length_warnings(folder: Path, length: int) -> list[str]:
    """Warnings on a corpus's conversations that exceed a context of `length` tokens. Raises DataError."""
    corpus = read_manifest(folder)
    shards = [folder / shard.name for shard in corpus.shards if shard.targets]
    found = Conversations(shards, length, 0, lru_cache(1)(open_tokens_file))
    return [f"corpus {corpus.name}: {sentence}" for sentence in found.sentences]


def open_tokens_file(path: Path) -> OpenFile:
    return open_file(path, str(path))


class _Sequences:
    """Conversations, each in one of R sequences."""

    def __init__(
        self, spans_C2: NDArray[np.int64], length: int, seed: int, read: Callable[[int, int], NDArray[np.uint32]]
    ) -> None:
        spans_C2 = spans_C2[permute(np.arange(len(spans_C2)), len(spans_C2), seed)]
        order_C, self._ends_R = fill_sequences(spans_C2[:, 1], length + 1)
        self._spans_C2 = spans_C2[order_C]
        self._length = length
        self._read = read

    def __len__(self) -> int:
        return len(self._ends_R)

    def __getitem__(self, number: int) -> NDArray[np.int64]:
        """[L+1] tokens with masks. Raises DataError if a shard has changed."""
        spans = self._spans_C2[self._ends_R[number - 1] if number else 0 : self._ends_R[number]].tolist()
        return sequence_of((self._read(start, count) for start, count in spans), self._length)


def fill_sequences(sizes_C: NDArray[np.int64], room: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Fills sequences that have `room` for tokens. Each size is 1 to `room`.

    Conversations are taken in their order, and later ones that fit best close each sequence. Sorting them would fill
    no better, and would give batches of only short or only long answers.

    Returns:
        The conversations' numbers [C], sequence after sequence, and the place among them where each sequence ends [R].
    """
    by_size_C, counts = np.argsort(sizes_C, kind="stable"), np.bincount(sizes_C)
    # Each size is used up from both ends: in order from its first conversation, and for gaps from its last.
    left: list[int] = counts.tolist()
    lasts: list[int] = np.cumsum(counts).tolist()
    sizes = [size for size, count in enumerate(left) if count]
    # Hardly any conversation fits a smaller gap.
    least_gap = int(np.quantile(sizes_C, _SHORT_SHARE)) if sizes else 0
    order, ends, free = array("q"), array("q"), room

    def take(number: int, size: int) -> int:
        order.append(number)
        left[size] -= 1
        if not left[size]:
            sizes.remove(size)
        return size

    for number, size in enumerate(map(int, sizes_C)):
        if left[size] and free < room and free - size < least_gap:
            while fitting := bisect_right(sizes, free):
                best = sizes[fitting - 1]
                lasts[best] -= 1
                free -= take(int(by_size_C[lasts[best]]), best)
            ends.append(len(order))
            free = room
        if left[size]:
            free -= take(number, size)
    if free < room:
        ends.append(len(order))
    return np.array(order, np.int64), np.array(ends, np.int64)


def _cut(is_target_T: NDArray[np.bool_]) -> tuple[int, Cause]:
    """The tokens that are kept of a conversation, from one token more than a sequence holds."""
    if len(ends := np.flatnonzero(is_target_T[:-1] & ~is_target_T[1:])):
        return int(ends[-1]) + 1, Cause.CUT_BEHIND
    return (len(is_target_T) - 1, Cause.CUT_INSIDE) if is_target_T[-2] else (0, Cause.TOO_LONG)

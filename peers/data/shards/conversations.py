"""Puts the conversations of some shards into sequences: each whole, and with little padding.

Shards hold conversations of any length, since a corpus is packed before a run's context is known. One that is longer
than a sequence is cut here, by the rule of peers.data.chat. All are placed by first-fit decreasing, from their lengths
alone. Only an index stays in memory: 16 bytes a conversation, and 8 a sequence.

Every twentieth conversation of a shard is held out, whatever the peer and the context.

Shapes: C conversations; D conversations of one shard; R sequences of L tokens each, plus the token to predict.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from peers.data.chat import Cause, Tally
from peers.data.masks import is_target, sequence_of
from peers.data.shards.layout import CONVERSATIONS, Shard, files_of
from peers.data.shards.manifest import read_manifest
from peers.data.shards.order import places
from peers.data.text import Piece, open_piece

_HELD_OUT_SHARE = 20
"""One conversation in so many is held out."""
_MOST_HELD_OUT = 256
"""Conversations of one shard."""


class Conversations:
    """The conversations of some shards, as sequences to train on and sequences that are held out."""

    def __init__(self, shards: Sequence[Path], length: int, seed: int, piece_of: Callable[[Path], Piece]) -> None:
        """
        Args:
            length: L.
            seed: decides between conversations of one length. The number of sequences does not depend on it.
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
        self._long = Tally()
        trained, held = [np.empty((0, 2), np.int64)], [np.empty((0, 2), np.int64)]
        for path in shards:
            spans_D2 = self._spans(Shard(path))
            is_held_D, fits_D = _held_out(len(spans_D2)), spans_D2[:, 1] > 0
            trained.append(spans_D2[fits_D & ~is_held_D])
            held.append(spans_D2[fits_D & is_held_D])
        self.trained = _Sequences(np.concatenate(trained), length, seed, self._read)
        self.held_out = _Sequences(np.concatenate(held), length, 0, self._read)

    @property
    def sentences(self) -> list[str]:
        """What the context does to long conversations."""
        remedy = f"the run's context is {self._length:,} tokens: shorten them, or found a run with longer sequences"
        return [f"{line} of {self.count:,}; {remedy}" for line in self._long.nameless_lines]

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


def too_long(folder: Path, length: int) -> list[str]:
    """What a context of `length` tokens does to the conversations of a corpus. Raises DataError."""
    corpus = read_manifest(folder)
    shards = [folder / shard.name for shard in corpus.shards if shard.targets]
    found = Conversations(shards, length, 0, lru_cache(1)(lambda path: open_piece(path, str(path))))
    return [f"corpus {corpus.name}: {sentence}" for sentence in found.sentences]


class _Sequences:
    """Conversations, each in one of R sequences. Those with the longest conversations come first."""

    def __init__(
        self, spans_C2: NDArray[np.int64], length: int, seed: int, read: Callable[[int, int], NDArray[np.uint32]]
    ) -> None:
        spans_C2 = spans_C2[places(np.arange(len(spans_C2)), len(spans_C2), seed)]
        order_C, self._ends_R = first_fit_decreasing(spans_C2[:, 1], length + 1)
        self._spans_C2 = spans_C2[order_C]
        self._length = length
        self._read = read

    def __len__(self) -> int:
        return len(self._ends_R)

    def __getitem__(self, number: int) -> NDArray[np.int64]:
        """[L+1] tokens with masks. Raises DataError if a shard has changed."""
        spans = self._spans_C2[self._ends_R[number - 1] if number else 0 : self._ends_R[number]].tolist()
        return sequence_of((self._read(start, count) for start, count in spans), self._length)


def first_fit_decreasing(sizes_C: NDArray[np.int64], room: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Fills sequences that have `room` for tokens. Each size is 1 to `room`.

    Returns:
        The conversations' numbers [C], sequence after sequence, and the place among them where each sequence ends [R].
    """
    by_size_C, counts = np.argsort(sizes_C, kind="stable"), np.bincount(sizes_C)
    ends = np.cumsum(counts)
    """Of each size's conversations in `by_size_C` that have no sequence yet."""
    order, widths = [np.empty(0, np.int64)], [np.empty(0, np.int64)]
    for filling, repeats in _fillings(counts.tolist(), room):
        columns: list[NDArray[np.int64]] = []
        for size, count in filling.items():
            ends[size] -= count * repeats
            columns.append(by_size_C[ends[size] : ends[size] + count * repeats].reshape(repeats, count))
        order.append(np.hstack(columns).ravel())
        widths.append(np.full(repeats, sum(filling.values())))
    return np.concatenate(order), np.cumsum(np.concatenate(widths))


def _fillings(counts: list[int], room: int) -> Iterator[tuple[dict[int, int], int]]:
    """How many conversations of each size fill a sequence, and how many sequences are filled in that way.

    Working on the count of each size keeps millions of conversations as quick as thousands.
    """
    sizes = [size for size, count in enumerate(counts) if count]
    while sizes:
        filling: dict[int, int] = {}
        free, below = room, len(sizes)
        while below := bisect_right(sizes, free, hi=below):
            below -= 1
            size = sizes[below]
            filling[size] = min(counts[size], free // size)
            free -= size * filling[size]
        repeats = min(counts[size] // count for size, count in filling.items())
        for size, count in filling.items():
            counts[size] -= count * repeats
            if not counts[size]:
                del sizes[bisect_right(sizes, size) - 1]
        yield filling, repeats


def _cut(is_target_T: NDArray[np.bool_]) -> tuple[int, Cause]:
    """The tokens that are kept of a conversation, from one token more than a sequence holds."""
    if len(ends := np.flatnonzero(is_target_T[:-1] & ~is_target_T[1:])):
        return int(ends[-1]) + 1, Cause.CUT_BEHIND
    return (len(is_target_T) - 1, Cause.CUT_INSIDE) if is_target_T[-2] else (0, Cause.TOO_LONG)


def _held_out(count: int) -> NDArray[np.bool_]:
    """Evenly spread, since files are often sorted by topic."""
    is_held_D, held = np.zeros(count, np.bool_), min(_MOST_HELD_OUT, count // _HELD_OUT_SHARE)
    is_held_D[np.arange(1, held + 1) * count // max(1, held) - 1] = True
    return is_held_D

"""Batches of packed text: every token once an epoch, in an order that differs between peers.

All shards together are one row of T tokens. Each epoch cuts the row into sequences and shuffles them. Peer and epoch
decide the place of the first cut and the order, so peers have different sequences. A restart needs only the number of
sequences drawn before.

The last sequences of each long shard are held out: no peer trains on them, and those of their documents that have no
copy are scored (held_out.py).

Shards of conversations are not in that row. Their sequences (conversations.py) are shuffled together with the others.

Shapes: S shards; B sequences of L tokens each plus the one to predict; H sequences are held out.
"""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from peers.data.shards.conversations import Conversations, open_tokens_file
from peers.data.shards.held_out import HELD_OUT_SEQUENCES, count_held_out_tokens
from peers.data.shards.layout import Shard, files_of
from peers.data.shards.order import permute
from swarm.errors import DataError

_OPEN_FILES = 256
"""Most open files. A corpus may have more shards than a process may open files."""


class TooShortError(DataError):
    """Some shards give no sequence to train on."""


class PackedSampler:
    """Draws batches from some shards. Goes on where an earlier sampler ended."""

    def __init__(
        self, shards: Sequence[Path], batch_size: int, sequence_length: int, seed: int, drawn: int = 0
    ) -> None:
        """
        Args:
            shards: their paths, without endings.
            batch_size: B.
            sequence_length: L.
            seed: this peer's seed. Another seed gives other sequences.
            drawn: sequences that were drawn before.

        Raises:
            DataError: a shard is missing or torn.
            TooShortError: all shards have too few tokens, and no conversation fits.
        """
        self.drawn = drawn
        """Sequences so far. The next sampler gets this number."""
        self.starts: list[tuple[Path, Any, int] | None] = []
        """For each sequence of the last batch: its file, a token's bytes, and its start; None if no plain text."""
        opened = [(path, shard.tokens_T) for path in shards if not (shard := Shard(path)).has_conversations]
        sizes_S = np.array([len(tokens_T) for _, tokens_T in opened], np.int64)
        self._held_S = count_held_out_tokens(sizes_S, sequence_length)
        """Held-out tokens at the end of each shard."""
        self._shards = [
            (files_of(path)[0], int(size), tokens_T.dtype)
            for (path, tokens_T), size in zip(opened, sizes_S - self._held_S, strict=True)
        ]
        self._ends_S = np.cumsum(sizes_S - self._held_S)
        # Files are read, not mapped: a file that was cut short then gives an error with its name instead of a signal.
        self._piece_of = lru_cache(_OPEN_FILES)(open_tokens_file)
        self._batch_size = batch_size
        self._length = sequence_length
        self._seed = seed
        self._plain = [path for path, _ in opened]
        plain = set(self._plain)
        others = [path for path in shards if path not in plain]
        self._conversations = Conversations(others, sequence_length, seed, self._piece_of)
        self.sentences = self._conversations.sentences
        """Warnings on data that is cut or skipped."""
        tokens = int(self._ends_S[-1]) if opened else 0
        self._of_text = max(1, tokens // sequence_length - 1) if tokens > sequence_length else 0
        """An epoch's sequences of plain text."""
        if not self._of_text and (opened or not others):
            text = "the text beside the conversations is left out: it" if others else "all text together"
            self.sentences.append(f"{text} has {tokens:,} tokens; a training sequence needs {sequence_length + 1:,}")
        self.count = self._of_text + len(self._conversations.trained)
        """The sequences of an epoch."""
        if not self.count:
            raise TooShortError("; ".join(self.sentences))
        self._first_cuts = max(1, min(sequence_length, tokens - self._of_text * sequence_length))
        """Number of places where an epoch's first sequence may begin."""

    @property
    def epoch(self) -> int:
        """The epoch of the next sequence."""
        return self.drawn // self.count

    def batches(self) -> Iterator[NDArray[np.int64]]:
        """An endless stream of [B, L+1] arrays of tokens. Raises DataError if a shard changes."""
        while True:
            numbers_B = np.arange(self.drawn, self.drawn + self._batch_size)
            self.drawn += self._batch_size
            self.starts = []
            yield np.stack([self._sequence(*place) for place in self._places(numbers_B).tolist()])

    def held_out(self) -> NDArray[np.int64]:
        """[H, L+1] tokens that are in no batch; H is 0 if there is little text. Raises DataError."""
        scored = lru_cache(1)(self._scored)
        places = [
            (number, slice(at, at + self._length + 1))
            for number in range(len(self._shards))
            for at in range(0, len(scored(number)) - self._length, self._length)
        ]
        held, count = self._conversations.held_out, len(places) + len(self._conversations.held_out)
        # Rounding down would leave out the last ones, which are the conversations. Released peers do that for text.
        every = -(-count // HELD_OUT_SEQUENCES) if len(held) else max(1, count // HELD_OUT_SEQUENCES)
        chosen = range(0, count, every)[:HELD_OUT_SEQUENCES]
        rows = [scored(places[n][0])[places[n][1]] if n < len(places) else held[n - len(places)] for n in chosen]
        return np.stack(rows) if rows else np.empty((0, self._length + 1), np.int64)

    def _scored(self, number: int) -> NDArray[np.int64]:
        """The held-out tokens of a shard of plain text, without the documents that have a copy."""
        (path, size, kind), shard = self._shards[number], Shard(self._plain[number])
        tokens = self._read(path, kind, size, int(self._held_S[number]))
        return tokens[~np.repeat(shard.has_copy_D, np.diff(shard.ends_D.clip(size), prepend=size))]

    def _places(self, numbers_B: NDArray[np.int64]) -> NDArray[np.int64]:
        """[B, 2]: each sequence's place before shuffling, and its epoch's first cut. A batch may span two epochs."""
        epochs_B, within_B = np.divmod(numbers_B, self.count)
        places_B2 = np.empty((len(numbers_B), 2), np.int64)
        for epoch in np.unique(epochs_B):
            key = int.from_bytes(sha256(f"{self._seed} {epoch}".encode()).digest()[:8])
            is_of_it_B = epochs_B == epoch
            places_B2[is_of_it_B, 0] = permute(within_B[is_of_it_B], self.count, key)
            places_B2[is_of_it_B, 1] = key % self._first_cuts
        return places_B2

    def _sequence(self, place: int, first_cut: int) -> NDArray[np.int64]:
        """L+1 tokens. A sequence of plain text may go over the end of a shard."""
        if place >= self._of_text:
            self.starts.append(None)
            return self._conversations.trained[place - self._of_text]
        start = first_cut + place * self._length
        sequence_L = np.empty(self._length + 1, np.int64)
        filled = 0
        number = int(np.searchsorted(self._ends_S, start, side="right"))
        while filled <= self._length:
            path, size, kind = self._shards[number]
            at = start + filled - (int(self._ends_S[number]) - size)
            if not filled:
                self.starts.append((path, kind.itemsize, at))
            count = min(size - at, len(sequence_L) - filled)
            sequence_L[filled : filled + count] = self._read(path, kind, at, count)
            filled += count
            number += 1
        return sequence_L

    def _read(self, path: Path, kind: np.dtype[Any], at: int, count: int) -> NDArray[np.int64]:
        data = self._piece_of(path).read(at * kind.itemsize, count * kind.itemsize)
        return np.frombuffer(data, kind).astype(np.int64)

"""Mixes a run's corpora by their shares, sequence by sequence, so that every peer trains on the same mixture.

A corpus's *share* is the fraction of the training sequences that come from it. Each corpus is a `ProvidedText`, which
reads the shards (files of tokens) that the node downloads for it. The node *offers* shards, and states the shares,
through files in the trainer's scratch folder.

Shapes: B sequences of L tokens each plus the one to predict; H held-out sequences.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from functools import cache, partial
from itertools import chain, islice
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from peers.data.shards.provided import NO_TEXT, NoShardError, ProvidedText, SequenceStart
from swarm.charter.manifest import Training
from swarm.corpora import mailbox
from swarm.node.training.link import TrainerEnd

_BATCHES_BETWEEN_POLLS = 8
_MAX_STARTS = 2**15


class Mixture:
    """The corpora that the node offers, as one endless stream of batches."""

    drawn = 0
    """Always 0, because each corpus keeps its own position."""

    def __init__(self, scratch: Path, training: Training, seed: int) -> None:
        self._scratch = scratch
        self._batch_size = training.batch_size
        self.starts = deque[SequenceStart | None](maxlen=_MAX_STARTS)
        """The starts of the recently drawn sequences, for spot checks."""
        self.origins = deque[frozenset[str]]()
        """For each drawn sequence that no step has come to yet, the digests of the corpora that it may be from."""
        self._read_named = partial(mailbox.read_named_corpora, scratch)
        self._corpus_in = cache(
            partial(ProvidedText, training=training, seed=seed, starts=self.starts, read_named=self._read_named)
        )
        """Returns the reader for a corpus's folder, and always the same one, so that it survives a change of shares."""
        self._shares = self._read_shares()

    @property
    def warnings(self) -> list[str]:
        """Warnings about data that is cut or skipped, in the shards drawn from so far."""
        return [sentence for corpus in self._shares for sentence in corpus.warnings]

    def await_first(self, end: TrainerEnd) -> Path:
        """Wait for a shard of every corpus, and return the folder of one. Raises NetworkError or DataError.

        `end` is the trainer's end of its connection to the node, which shows if the node ends in the meantime.
        """
        folders = [corpus.await_first(end) for corpus in self._shares]
        for folder in folders:
            if folder is not None:
                return folder
        raise NoShardError(NO_TEXT)

    def batches(self) -> Iterator[NDArray[np.int64]]:
        """Yield [B, L+1] arrays of tokens without end. Raises as `ProvidedText.batches` does."""
        sequences = self._sequences()
        while True:
            yield np.stack(list(islice(sequences, self._batch_size)))

    def pop_permitted(self, sequences: int) -> list[bool]:
        """Return for each of the next drawn sequences whether the charter still names its corpus."""
        named = self._read_named()
        return [named.include(self.origins.popleft()) for _ in range(sequences)]

    def shared_held_out(self) -> NDArray[np.int64]:
        """Return the [H, L+1] tokens for the loss in the records. H is 0 if none are offered. Raises DataError."""
        return np.concatenate([corpus.shared_held_out() for corpus in self._shares])

    def keep(self, sequences: int) -> None:
        """Store the position in every corpus, for a restart."""
        for corpus in self._shares:
            corpus.keep(sequences)

    def _read_shares(self) -> dict[ProvidedText, float]:
        return {self._corpus_in(folder): share for folder, share in mailbox.read_mixture(self._scratch).items()}

    def _sequences(self) -> Iterator[NDArray[np.int64]]:
        """Yield one sequence at a time from the corpora. Raises NoShardError once none of them has a shard."""
        streams: dict[ProvidedText, Iterator[NDArray[np.int64]]] = {}
        exhausted = set[ProvidedText]()
        for corpus in self._schedule():
            if corpus not in streams:
                streams[corpus] = chain.from_iterable(corpus.batches())
            try:
                sequence_L = next(streams[corpus])
            except NoShardError:  # the other corpora fill in, and this one tries again at its next turn
                del streams[corpus]
                exhausted.add(corpus)
                if exhausted >= self._shares.keys():
                    raise
            else:
                exhausted.clear()
                self.origins.append(corpus.last_corpora)
                yield sequence_L

    def _schedule(self) -> Iterator[ProvidedText]:
        """Yield the corpus for each sequence. The node changes the shares when an amendment adds a corpus."""
        schedule = by_shares(self._shares)
        while True:
            shares = self._read_shares()
            # Do not switch to a mixture that consists only of new corpora without a shard.
            if shares != self._shares and any(corpus in self._shares or corpus.has_shard for corpus in shares):
                self._shares = shares
                schedule = by_shares(shares)
            yield from islice(schedule, _BATCHES_BETWEEN_POLLS * self._batch_size)


def by_shares[T](shares: Mapping[T, float]) -> Iterator[T]:
    """Yield the keys in smooth weighted round-robin. Unlike random draws, this meets the shares within a few turns."""
    credits = dict.fromkeys(shares, 0.0)
    total = sum(shares.values())
    while True:
        for key, share in shares.items():
            credits[key] += share
        chosen = max(credits, key=credits.__getitem__)
        credits[chosen] -= total
        yield chosen

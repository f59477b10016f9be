"""Mixes a run's corpora by their shares, sequence by sequence, so that every peer trains on the same mixture."""

from collections import deque
from collections.abc import Iterator, Mapping
from functools import cache, partial
from itertools import chain, islice
from pathlib import Path
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from peers.data.shards.provided import NO_TEXT, NoShardError, ProvidedText, SequenceStart
from swarm.charter.manifest import Training
from swarm.corpora import mailbox
from swarm.node.training.link import TrainerEnd

T = TypeVar("T")
_LOOK_EVERY_BATCHES = 8
_MAX_STARTS = 2**15


class Mixture:
    """The corpora that the node offers, as one endless stream of batches."""

    drawn = 0
    """Always 0: each corpus keeps its own place."""

    def __init__(self, scratch: Path, training: Training, seed: int) -> None:
        self._scratch = scratch
        self._batch_size = training.batch_size
        self.starts = deque[SequenceStart | None](maxlen=_MAX_STARTS)
        """Of the sequences drawn lately, for audits."""
        self._text_in = cache(partial(ProvidedText, training=training, seed=seed, starts=self.starts))
        self._shares = self._offered_shares()

    @property
    def sentences(self) -> list[str]:
        """Warnings on data that is cut or skipped, in the shards drawn from so far."""
        return [sentence for text in self._shares for sentence in text.sentences]

    def _offered_shares(self) -> dict[ProvidedText, float]:
        return {self._text_in(folder): share for folder, share in mailbox.read_mixture(self._scratch).items()}

    def await_first(self, end: TrainerEnd) -> Path:
        """Waits for a shard of every corpus, and returns the folder of one. Raises NetworkError or DataError."""
        folders = [folder for text in self._shares if (folder := text.await_first(end)) is not None]
        if not folders:
            raise NoShardError(NO_TEXT)
        return folders[0]

    def batches(self) -> Iterator[NDArray[np.int64]]:
        """[B, L+1] arrays of tokens. Raises as `ProvidedText.batches`."""
        sequences = self._sequences()
        while True:
            yield np.stack(list(islice(sequences, self._batch_size)))

    def held_out(self) -> NDArray[np.int64]:
        """[H, L+1] tokens that no peer trains on, corpus after corpus, about in their shares. Raises DataError."""
        parts = [(text.held_out(), share) for text, share in self._shares.items()]
        total = min((len(part_hL) / share for part_hL, share in parts if len(part_hL)), default=0)
        return np.concatenate([part_hL[: max(1, round(total * share))] for part_hL, share in parts])

    def shared_held_out(self) -> NDArray[np.int64]:
        """[H, L+1] tokens that all peers score; H is 0 if the node offers none. Raises DataError."""
        return np.concatenate([text.shared_held_out() for text in self._shares])

    def keep(self, sequences: int) -> None:
        """Notes the places for a restart."""
        for text in self._shares:
            text.keep(sequences)

    def _sequences(self) -> Iterator[NDArray[np.int64]]:
        rows: dict[ProvidedText, Iterator[NDArray[np.int64]]] = {}
        empty = set[ProvidedText]()
        for text in self._turns():
            if text not in rows:
                rows[text] = chain.from_iterable(text.batches())
            try:
                yield next(rows[text])
                empty.clear()
            except NoShardError:  # the others fill its place, and its next turn tries again
                del rows[text]
                empty.add(text)
                if empty >= self._shares.keys():
                    raise

    def _turns(self) -> Iterator[ProvidedText]:
        """The corpora by their shares. The node changes those when an amendment adds a corpus."""
        turns = by_shares(self._shares)
        while True:
            yield from islice(turns, _LOOK_EVERY_BATCHES * self._batch_size)
            shares = self._offered_shares()
            # A folder without a shard cannot replace those that have one.
            if shares != self._shares and any(text in self._shares or text.has_shard for text in shares):
                self._shares, turns = shares, by_shares(shares)


def by_shares(shares: Mapping[T, float]) -> Iterator[T]:
    """Smooth weighted round-robin: unlike random draws, it keeps the shares within a few sequences."""
    credit, total = dict.fromkeys(shares, 0.0), sum(shares.values())
    while True:
        for key, share in shares.items():
            credit[key] += share
        chosen = max(credit, key=credit.__getitem__)
        credit[chosen] -= total
        yield chosen

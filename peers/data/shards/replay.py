"""Draws the run's *replay* corpus, the general text that a peer mixes into its own so that the model does not forget.

The node downloads the corpus and states its share in the trainer's scratch folder (`swarm.node.replay`). The share is
read again for every step, and nothing is drawn from a corpus that it no longer names, so an amendment applies at once.

What is drawn depends only on the seed and on the sizes of the steps, and never on the peer's own text.

Shapes: a sequence has L tokens, plus the one to predict.
"""

from collections.abc import Iterator
from functools import cache, partial
from itertools import chain, islice
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from peers.data.shards.provided import NoShardError, ProvidedText
from swarm.charter.manifest import Training
from swarm.corpora import mailbox
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import Busy, Warned

_PATIENCE_S = 60.0
"""The longest wait for the first shard, so that a run survives the loss of its only server with the corpus."""


class ReplayText:
    """The replay corpus of a peer with text of its own. It draws nothing while the run has none."""

    def __init__(self, scratch: Path, training: Training, seed: int) -> None:
        self._scratch = scratch
        self._corpus_in = cache(partial(ProvidedText, training=training, seed=seed))
        self._corpus: ProvidedText | None = None
        self._sequences: Iterator[NDArray[np.int64]] | None = None
        self._owed_sequences = 0.0
        """The fraction of a sequence that is left over from earlier steps."""
        self.share = 0.0
        """The corpus's share of the sequences, as of the last draw."""
        self._follow_node()

    @property
    def warnings(self) -> list[str]:
        """Warnings about data that is cut or skipped."""
        return [] if self._corpus is None else self._corpus.warnings

    def await_first(self, end: TrainerEnd) -> None:
        """Wait for the first shard, and warn if it is late. Raises NetworkError if the node ends first."""
        if self._corpus is None:
            return
        end.send(Busy("the trainer waits for the run's replay corpus: its first shard comes from a server"))
        try:
            self._corpus.await_first(end, _PATIENCE_S)
        except TimeoutError:
            end.send(Warned("the run's replay corpus has not arrived yet: this peer trains without it until it does"))

    def draw(self, step_sequences: int) -> list[NDArray[np.int64]]:
        """Return the corpus's share of a step with this many sequences, each [L+1]. Raises DataError.

        The result is empty while the corpus's first shard is still on its way.
        """
        self._follow_node()
        if self._corpus is None:
            return []
        count, self._owed_sequences = divmod(self._owed_sequences + self.share * step_sequences, 1)
        if self._sequences is None:
            self._sequences = chain.from_iterable(self._corpus.batches())
        try:
            return list(islice(self._sequences, int(count)))
        except NoShardError:
            self._sequences = None
            return []

    def keep(self) -> None:
        """Store the position in the corpus, for a restart. Raises StateError."""
        if self._corpus is not None:
            self._corpus.keep(0)

    def _follow_node(self) -> None:
        corpus = None
        self.share = 0.0
        for digest, share in mailbox.read_shares(self._scratch).items():  # A charter has at most one replay corpus.
            corpus = self._corpus_in(mailbox.folder_of(self._scratch, digest))
            self.share = share
        if corpus is not self._corpus:
            self._corpus = corpus
            self._sequences = None

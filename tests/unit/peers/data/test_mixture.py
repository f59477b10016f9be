"""Every peer draws from the run's corpora in the shares that the charter gives them, whatever their sizes.

A *corpus* is shared text, tokenized into files called *shards*. The node downloads shards, and *offers* them to the
trainer through a *mailbox*, a folder for each corpus. Here all tokens of corpus 1 are ones, those of corpus 2 twos, and
so on, so a sequence's first token tells where it came from.
"""

import socket
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray

from peers.data.shards.mixture import Mixture
from swarm.charter.manifest import Corpus, Training
from swarm.corpora import mailbox
from swarm.corpora.mailbox import ShardOffer
from swarm.errors import DataError
from swarm.node.training.link import TrainerEnd
from tests.unit.peers.data.shard_turns import make_shard_turn

TRAINING = Training(batch_size=4, sequence_length=16)
NO_SHARDS = ShardOffer()


def write_shares(scratch: Path, shares: dict[str, float]) -> None:
    """Tell the trainer which corpora the charter names, and their shares."""
    corpora = [
        Corpus(name=name, digest=name, bytes=1, tokens=1, licences=(), share=share) for name, share in shares.items()
    ]
    mailbox.write_mixture(scratch, corpora)


def write_offer(scratch: Path, offer: ShardOffer, *, corpus: int) -> None:
    mailbox.write_offer(mailbox.folder_of(scratch, str(corpus)), offer)


def offer_shard(scratch: Path, *, corpus: int, tokens: int) -> None:
    write_offer(scratch, ShardOffer(turns=(make_shard_turn(scratch, corpus, tokens=tokens),)), corpus=corpus)


def draw_batches(scratch: Path) -> Iterator[NDArray[np.int64]]:
    return Mixture(scratch, TRAINING, seed=1).batches()


def corpora_of(batch: NDArray[np.int64]) -> list[int]:
    """Return the corpus of each sequence, in ascending order."""
    return sorted(batch[:, 0].tolist())


@pytest.fixture
def scratch(tmp_path: Path) -> Path:
    """The mailboxes of two corpora, of which the smaller has the larger share."""
    write_shares(tmp_path, {"1": 0.75, "2": 0.25})
    offer_shard(tmp_path, corpus=1, tokens=10_000)
    offer_shard(tmp_path, corpus=2, tokens=50_000)
    return tmp_path


def test_batches_follow_the_corpus_shares(scratch: Path) -> None:
    mixture = Mixture(scratch, TRAINING, seed=1)

    for batch in islice(mixture.batches(), 500):
        assert corpora_of(batch) == [1, 1, 1, 2]


def test_a_withdrawn_corpus_leaves_its_share_to_the_others(scratch: Path) -> None:
    write_offer(scratch, NO_SHARDS, corpus=1)

    assert np.all(next(draw_batches(scratch)) == 2)


def test_training_fails_once_all_corpora_are_withdrawn(scratch: Path) -> None:
    write_offer(scratch, NO_SHARDS, corpus=1)
    write_offer(scratch, NO_SHARDS, corpus=2)

    with pytest.raises(DataError, match="no text any more"):
        next(draw_batches(scratch))


def test_charter_without_shares_uses_a_single_mailbox(tmp_path: Path) -> None:
    corpora = [Corpus(name=name, digest=name, bytes=1, tokens=1, licences=()) for name in ("a", "b")]

    mailbox.write_mixture(tmp_path, corpora)

    assert mailbox.read_mixture(tmp_path) == {tmp_path: 1.0}


def test_a_corpus_whose_shard_comes_late_gets_its_share_back(scratch: Path) -> None:
    batches = draw_batches(scratch)

    write_offer(scratch, NO_SHARDS, corpus=2)
    assert np.all(next(batches) == 1)

    offer_shard(scratch, corpus=2, tokens=50_000)
    assert corpora_of(next(batches)) == [1, 1, 1, 2]


def test_trainer_does_not_wait_for_a_withdrawn_corpus(scratch: Path) -> None:
    write_offer(scratch, ShardOffer(is_withdrawn=True), corpus=1)

    with socket.socket() as unused_link_to_node:
        assert Mixture(scratch, TRAINING, seed=1).await_first(TrainerEnd(unused_link_to_node)) == scratch


def test_a_corpus_that_an_amendment_adds_gets_its_share_while_the_trainer_runs(scratch: Path) -> None:
    batches = draw_batches(scratch)
    next(batches)

    # Until a shard of the new corpus arrives, the others fill its place.
    write_shares(scratch, {"1": 0.25, "2": 0.25, "3": 0.5})
    assert not any(3 in batch for batch in islice(batches, 20))

    offer_shard(scratch, corpus=3, tokens=10_000)
    share_of_new_corpus = np.mean([batch[:, 0] == 3 for batch in islice(batches, 50)])
    assert share_of_new_corpus == pytest.approx(0.5, abs=0.02)

"""Every peer draws from the run's corpora by their shares, whatever their sizes."""

import socket
from itertools import islice
from pathlib import Path

import numpy as np
import pytest

from peers.data.shards.mixture import Mixture
from swarm.charter.manifest import Corpus, Training
from swarm.corpora import mailbox
from swarm.corpora.mailbox import ShardOffer
from swarm.errors import DataError
from swarm.node.training.link import TrainerEnd
from tests.unit.peers.data.shard_turns import turn

TRAINING = Training(batch_size=4, sequence_length=16)


@pytest.fixture
def scratch(tmp_path: Path) -> Path:
    """A folder with two corpora: a small one of ones, with a share of 75 %, and a large one of twos."""
    shares = {"1": 0.75, "2": 0.25}
    mailbox.write_mixture(
        tmp_path, [Corpus(name=n, digest=n, bytes=1, tokens=1, licences=(), share=s) for n, s in shares.items()]
    )
    for number, tokens in ((1, 10_000), (2, 50_000)):
        mailbox.write_offer(
            mailbox.folder_of(tmp_path, str(number)), ShardOffer(turns=(turn(tmp_path, number, tokens=tokens),))
        )
    return tmp_path


def test_batches_and_held_out_text_follow_the_corpus_shares(scratch: Path) -> None:
    mixture = Mixture(scratch, TRAINING, seed=1)
    assert mixture.held_out()[:, 0].tolist() == [1] * 6 + [2] * 2
    assert all(sorted(batch_BL[:, 0]) == [1, 1, 1, 2] for batch_BL in islice(mixture.batches(), 500))


def test_a_withdrawn_corpus_leaves_its_share_to_the_others(scratch: Path) -> None:
    mailbox.write_offer(mailbox.folder_of(scratch, "1"), ShardOffer())
    assert np.all(next(Mixture(scratch, TRAINING, seed=1).batches()) == 2)
    mailbox.write_offer(mailbox.folder_of(scratch, "2"), ShardOffer())
    with pytest.raises(DataError, match="no text any more"):
        next(Mixture(scratch, TRAINING, seed=1).batches())


def test_charter_without_shares_uses_a_single_mailbox(tmp_path: Path) -> None:
    mailbox.write_mixture(tmp_path, [Corpus(name=name, digest=name, bytes=1, tokens=1, licences=()) for name in "ab"])
    assert mailbox.read_mixture(tmp_path) == {tmp_path: 1.0}


def test_a_corpus_whose_shard_comes_late_gets_its_share_back(scratch: Path) -> None:
    folder = mailbox.folder_of(scratch, "2")
    late = mailbox.read_offer(folder)
    batches = Mixture(scratch, TRAINING, seed=1).batches()
    mailbox.write_offer(folder, ShardOffer())
    assert np.all(next(batches) == 1)
    mailbox.write_offer(folder, late)
    assert sorted(next(batches)[:, 0]) == [1, 1, 1, 2]


def test_trainer_does_not_wait_for_a_withdrawn_corpus(scratch: Path) -> None:
    mailbox.write_offer(mailbox.folder_of(scratch, "1"), ShardOffer(is_withdrawn=True))
    with socket.socket() as unused:
        assert Mixture(scratch, TRAINING, seed=1).await_first(TrainerEnd(unused)) == scratch


def test_a_corpus_that_an_amendment_adds_gets_its_share_while_the_trainer_runs(scratch: Path) -> None:
    batches = Mixture(scratch, TRAINING, seed=1).batches()
    next(batches)
    shares = {"1": 0.25, "2": 0.25, "3": 0.5}
    mailbox.write_mixture(
        scratch, [Corpus(name=n, digest=n, bytes=1, tokens=1, licences=(), share=s) for n, s in shares.items()]
    )
    assert not any(3 in batch_BL for batch_BL in islice(batches, 20)), "the others fill its place until a shard comes"
    mailbox.write_offer(mailbox.folder_of(scratch, "3"), ShardOffer(turns=(turn(scratch, 3, tokens=10_000),)))
    assert np.mean([batch_BL[:, 0] == 3 for batch_BL in islice(batches, 50)]) == pytest.approx(0.5, abs=0.02)

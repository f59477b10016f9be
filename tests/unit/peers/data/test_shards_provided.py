"""The trainer reads the run's shards once each, in turn, and waits only for the first."""

import socket
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from peers.data.shards.provided import ProvidedText
from swarm.charter.manifest import Training
from swarm.corpora import mailbox
from swarm.corpora.mailbox import Portion, ShardOffer
from swarm.errors import DataError, NetworkError
from swarm.node.training.link import TrainerEnd
from tests.unit.peers.data.shard_turns import turn

TRAINING = Training(batch_size=1, sequence_length=16)


def drawn(batches: Iterator[np.ndarray], count: int) -> list[int]:
    """The shard of each of the next batches; sequences at a border have two."""
    return [int(next(batches)[0, 0]) for _ in range(count)]


def test_shards_are_read_in_order_and_the_last_one_repeats(tmp_path: Path) -> None:
    one, two, three = (turn(tmp_path, number) for number in (1, 2, 3))
    mailbox.write_offer(tmp_path, ShardOffer(turns=(one,)))
    batches = ProvidedText(tmp_path, TRAINING, seed=5).batches()
    first = drawn(batches, 5)
    assert set(first) == {1}
    assert mailbox.read_progress(tmp_path).now == (("c", 1),)
    mailbox.write_offer(tmp_path, ShardOffer(turns=(one, two, three), at_once=2))
    rest = drawn(batches, 400)
    # nothing else came
    assert {2, 3} <= set(rest)
    assert rest[-1] in (2, 3)
    assert rest.count(1) < 8
    told = mailbox.read_progress(tmp_path)
    assert (told.epoch, set(told.done)) == (0, {("c", 1), ("c", 2), ("c", 3)})
    mailbox.write_offer(tmp_path, ShardOffer(turns=(turn(tmp_path, 1, epoch=1),)))
    assert drawn(batches, 100)[-1] == 1


def test_restart_resumes_in_the_same_shard(tmp_path: Path) -> None:
    shard = turn(tmp_path, 1, tokens=1000)
    mailbox.write_offer(tmp_path, ShardOffer(turns=(shard,)))
    text = ProvidedText(tmp_path, TRAINING, seed=5)
    batches = text.batches()
    drawn(batches, 50)
    text.keep(50)
    again = ProvidedText(tmp_path, TRAINING, seed=5).batches()
    drawn(again, 20)
    assert mailbox.read_progress(tmp_path).done == (("c", 1),)  # some 60 sequences are in it


def test_shards_shorter_than_a_sequence_are_skipped_or_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peers.data.shards.provided._POLL_INTERVAL_S", 0.0)
    short = turn(tmp_path, 1, tokens=5)
    mailbox.write_offer(tmp_path, ShardOffer(turns=(short, turn(tmp_path, 2))))
    assert drawn(ProvidedText(tmp_path, TRAINING, seed=5).batches(), 1) == [2]
    mailbox.write_offer(tmp_path, ShardOffer(turns=(turn(tmp_path, 1, epoch=1),)))
    with pytest.raises(DataError, match="too short for sequences of 16"):
        drawn(ProvidedText(tmp_path, TRAINING, seed=5).batches(), 1)


def test_unreadable_shard_and_empty_offer_raise_distinct_errors(tmp_path: Path) -> None:
    gone = turn(tmp_path, 1)
    mailbox.write_offer(tmp_path, ShardOffer(turns=(gone,)))
    text = ProvidedText(tmp_path, TRAINING, seed=5)
    Path(gone.path).unlink()
    with pytest.raises(DataError, match="cannot be read"):
        drawn(text.batches(), 1)  # the shard is on offer, but its file is gone
    mailbox.write_offer(tmp_path, ShardOffer())
    with pytest.raises(DataError, match="provides no text any more"):
        drawn(text.batches(), 1)


def test_a_trainer_that_waits_for_the_first_shard_ends_with_its_node(tmp_path: Path) -> None:
    node, end = socket.socketpair()
    text = ProvidedText(tmp_path, TRAINING, seed=5)
    with node, end:
        node.close()
        with pytest.raises(NetworkError):
            text.await_first(TrainerEnd(end))
        mailbox.write_offer(tmp_path, ShardOffer(turns=(turn(tmp_path, 1),)))
        assert text.await_first(TrainerEnd(end)) == tmp_path


def test_assigned_portion_interrupts_a_spare_shard_and_survives_a_restart(tmp_path: Path) -> None:
    portion = Portion(epoch=0, shards=(("c", 2),), tokens=100, start=25, stop=75)
    spare = turn(tmp_path, 1, tokens=1000)
    dealt = replace(turn(tmp_path, 2, tokens=41 * 16), portion=portion)
    for wanted in ([2] * 12, [2] * 8 + [1] * 4):  # half of its 40 sequences
        mailbox.write_offer(tmp_path, ShardOffer(turns=(spare,)))
        text = ProvidedText(tmp_path, TRAINING, seed=5)
        batches = text.batches()
        assert drawn(batches, 2) == [1, 1]
        mailbox.write_offer(tmp_path, ShardOffer(turns=(dealt, spare)))
        assert drawn(batches, 12) == wanted
        text.keep(0)

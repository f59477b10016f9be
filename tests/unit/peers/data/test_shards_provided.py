"""The trainer reads each shard of the run's shared text once and in order, and waits only for the first.

A *shard* is a file of tokens. The node downloads shards, and *offers* them to the trainer through a folder, the
*mailbox*, as a list of *turns*: instructions to read one shard in one epoch. The trainer writes its progress there.
Here every token of shard 1 is a one, and so on, so a batch tells where it came from.
"""

import socket
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from peers.data.shards import provided
from peers.data.shards.provided import NoShardError, ProvidedText
from swarm.charter.manifest import Training
from swarm.corpora import mailbox
from swarm.corpora.mailbox import Portion, ShardOffer, Turn
from swarm.errors import DataError, NetworkError
from swarm.node.training.link import TrainerEnd
from tests.unit.peers.data.shard_turns import make_shard_turn

SEQUENCE_LENGTH = 16


def offer(folder: Path, *turns: Turn, at_once: int = 1) -> None:
    """Replace the node's offer. The trainer mixes up to `at_once` of the shards."""
    mailbox.write_offer(folder, ShardOffer(turns=turns, at_once=at_once))


def start_trainer(folder: Path) -> ProvidedText:
    return ProvidedText(folder, Training(batch_size=1, sequence_length=SEQUENCE_LENGTH), seed=5)


def draw_shard_numbers(batches: Iterator[np.ndarray], count: int) -> list[int]:
    """Draw `count` batches of one sequence, and return the number of the shard in which each begins."""
    return [int(next(batches)[0, 0]) for _ in range(count)]


def test_shards_are_read_in_order_and_the_last_ones_repeat(tmp_path: Path) -> None:
    first = make_shard_turn(tmp_path, 1)
    second = make_shard_turn(tmp_path, 2)
    third = make_shard_turn(tmp_path, 3)

    # Each shard has about a dozen sequences. The trainer begins with the only one on offer.
    offer(tmp_path, first)
    batches = start_trainer(tmp_path).batches()
    assert set(draw_shard_numbers(batches, 5)) == {1}
    assert mailbox.read_progress(tmp_path).now == (first.shard,)

    # It finishes that one, and then repeats the next two for want of others.
    offer(tmp_path, first, second, third, at_once=2)
    later_numbers = draw_shard_numbers(batches, 400)
    assert later_numbers.count(1) < 8
    assert {2, 3} <= set(later_numbers)
    assert later_numbers[-1] in (2, 3)
    progress = mailbox.read_progress(tmp_path)
    assert progress.epoch == 0
    assert set(progress.done) == {first.shard, second.shard, third.shard}

    # It returns to the first shard in the next epoch.
    offer(tmp_path, make_shard_turn(tmp_path, 1, epoch=1))
    assert draw_shard_numbers(batches, 100)[-1] == 1


def test_restart_resumes_in_the_same_shard(tmp_path: Path) -> None:
    turn = make_shard_turn(tmp_path, 1, tokens=1000)  # about 60 sequences
    offer(tmp_path, turn)
    text = start_trainer(tmp_path)
    batches = text.batches()
    draw_shard_numbers(batches, 50)
    text.keep(sequences=50)

    batches_after_restart = start_trainer(tmp_path).batches()
    draw_shard_numbers(batches_after_restart, 20)

    # Twenty sequences finish the shard only because the first fifty count.
    assert mailbox.read_progress(tmp_path).done == (turn.shard,)


def test_shards_shorter_than_a_sequence_are_skipped_or_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(provided, "_POLL_INTERVAL_S", 0.0)
    too_short = make_shard_turn(tmp_path, 1, tokens=5)

    offer(tmp_path, too_short, make_shard_turn(tmp_path, 2))
    assert draw_shard_numbers(start_trainer(tmp_path).batches(), 1) == [2]

    offer(tmp_path, replace(too_short, epoch=1))
    with pytest.raises(DataError, match=f"too short for sequences of {SEQUENCE_LENGTH}"):
        next(start_trainer(tmp_path).batches())


def test_unreadable_shard_and_empty_offer_raise_distinct_errors(tmp_path: Path) -> None:
    turn = make_shard_turn(tmp_path, 1)
    offer(tmp_path, turn)
    text = start_trainer(tmp_path)

    Path(turn.path).unlink()
    with pytest.raises(DataError, match="cannot be read"):
        next(text.batches())

    mailbox.write_offer(tmp_path, ShardOffer())
    with pytest.raises(DataError, match="provides no text any more"):
        next(text.batches())


def test_a_trainer_that_waits_for_the_first_shard_ends_with_its_node(tmp_path: Path) -> None:
    node_socket, trainer_socket = socket.socketpair()
    node_socket.close()
    text = start_trainer(tmp_path)

    with trainer_socket:
        with pytest.raises(NetworkError):
            text.await_first(TrainerEnd(trainer_socket))

        # With a shard on offer there is no wait, and so no look at the node.
        offer(tmp_path, make_shard_turn(tmp_path, 1))
        assert text.await_first(TrainerEnd(trainer_socket)) == tmp_path


def test_assigned_portion_interrupts_a_spare_shard_and_survives_a_restart(tmp_path: Path) -> None:
    """A *portion* is the text that this peer alone reads in an epoch. A spare shard only fills the time."""
    spare = make_shard_turn(tmp_path, 1, tokens=1000)
    forty_sequences = make_shard_turn(tmp_path, 2, tokens=41 * SEQUENCE_LENGTH)
    middle_half = Portion(epoch=0, shards=(forty_sequences.shard,), tokens=100, start=25, stop=75)
    assigned = replace(forty_sequences, portion=middle_half)

    def run_trainer() -> list[int]:
        """Start on the spare shard, draw twelve sequences once the portion is offered, and save the position."""
        offer(tmp_path, spare)
        text = start_trainer(tmp_path)
        batches = text.batches()
        assert draw_shard_numbers(batches, 2) == [1, 1]
        offer(tmp_path, assigned, spare)
        numbers = draw_shard_numbers(batches, 12)
        text.keep(sequences=0)  # it saves its own count, whatever the argument
        return numbers

    # The portion has twenty sequences, so eight remain after the restart.
    assert run_trainer() == [2] * 12
    assert run_trainer() == [2] * 8 + [1] * 4


def test_withdrawn_shards_are_not_repeated_even_if_their_files_remain(tmp_path: Path) -> None:
    offer(tmp_path, make_shard_turn(tmp_path, 1))
    batches = start_trainer(tmp_path).batches()
    next(batches)

    mailbox.write_offer(tmp_path, mailbox.ShardOffer(is_withdrawn=True))

    with pytest.raises(NoShardError):
        draw_shard_numbers(batches, 100)

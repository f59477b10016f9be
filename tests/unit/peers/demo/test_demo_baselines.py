"""Tests the baseline models that the demo compares its Shared Base with.

A `Replay` repeats the run's training in one process, either for one peer alone or for several with a plain mean of
their updates. The comparison is only fair if it makes the same steps as the real trainer. A name that ends in `_N` is
a flat vector of all weights.
"""

import threading
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from peers.data.shards.sampler import PackedSampler
from peers.demo.baselines import Replay
from peers.demo.result import Steering
from peers.models.model import build
from peers.training.step import StepOptions
from swarm.charter.manifest import Nesterov
from tests.unit.charter import samples
from tests.unit.diloco.fake_node import flatten_weights
from tests.unit.peers.training.small_trainer import (
    LR_DECAY,
    SMALL_MODEL_CONFIG,
    TUNED_TRAINING,
    make_sampler,
    run_trainer,
)

STEPS = TUNED_TRAINING.inner_steps
# `train_together` takes the contributors of each round, and `train_alone` a list of (round, peer, steps).
ADA_IN_TWO_ROUNDS = {1: ["ada"], 2: ["ada"]}
ADAS_TWO_UPDATES = [(1, "ada", STEPS), (2, "ada", STEPS)]


def make_replay(shard: Path, outer_lr: float = 1.0, steering: Steering | None = None) -> Replay:
    """Return a replay for two peers. Ada has the model and batches of the tests' small trainer, and Bo other batches.

    Args:
        steering: A change of the learning rate during the run.
    """
    model = build(SMALL_MODEL_CONFIG, seed=2)
    charter = samples.charter()
    charter = replace(
        charter,
        model=replace(charter.model, parameters=flatten_weights(model).size),
        training=TUNED_TRAINING,
        lr_decay=LR_DECAY,
        outer=Nesterov(lr=outer_lr, momentum=0.0),
    )
    batches = {
        "ada": lambda: make_sampler(shard).batches(),
        "bo": lambda: PackedSampler(
            [shard], TUNED_TRAINING.batch_size, TUNED_TRAINING.sequence_length, seed=6
        ).batches(),
    }
    return Replay(charter, model, StepOptions(), steering, batches, threading.Event())


def test_a_replay_makes_the_steps_of_the_built_in_trainer(shard: Path, tmp_path: Path) -> None:
    trainer_updates, _ = run_trainer(TUNED_TRAINING, shard, tmp_path)
    outer_lr = 0.5  # That trainer's stand-in node applies half of each update.
    replay = make_replay(shard, outer_lr=outer_lr)

    initial_N = flatten_weights(replay.untrained)
    final_N = flatten_weights(replay.train_together(ADA_IN_TWO_ROUNDS))

    np.testing.assert_allclose(initial_N - final_N, outer_lr * sum(trainer_updates), rtol=1e-4, atol=1e-6)


def test_a_swarm_of_one_peer_equals_that_peer_training_alone(shard: Path) -> None:
    alone = make_replay(shard).train_alone(ADAS_TWO_UPDATES)
    together = make_replay(shard).train_together(ADA_IN_TWO_ROUNDS)

    np.testing.assert_allclose(flatten_weights(together), flatten_weights(alone), atol=1e-6)


def test_two_peers_move_the_base_by_their_mean(shard: Path) -> None:
    ada_N = flatten_weights(make_replay(shard).train_alone([(1, "ada", STEPS)]))
    bo_N = flatten_weights(make_replay(shard).train_alone([(1, "bo", STEPS)]))
    assert np.abs(ada_N - bo_N).max() > 1e-4, "the peers must learn different things"

    together_N = flatten_weights(make_replay(shard).train_together({1: ["ada", "bo"]}))

    np.testing.assert_allclose(together_N, (ada_N + bo_N) / 2, atol=1e-6)


def test_amended_learning_rate_applies_after_the_round_that_commits_it(shard: Path) -> None:
    zero_rate_after_round_1 = Steering(command="", inner_lr=0.0, from_round=1)

    steered = make_replay(shard, steering=zero_rate_after_round_1).train_alone(ADAS_TWO_UPDATES)

    after_one_round = make_replay(shard).train_alone(ADAS_TWO_UPDATES[:1])
    np.testing.assert_array_equal(flatten_weights(steered), flatten_weights(after_one_round))


def test_a_learning_rate_that_no_round_committed_has_no_effect(shard: Path) -> None:
    never_committed = Steering(command="", inner_lr=0.0, from_round=None)

    steered = make_replay(shard, steering=never_committed).train_alone(ADAS_TWO_UPDATES)

    unsteered = make_replay(shard).train_alone(ADAS_TWO_UPDATES)
    np.testing.assert_array_equal(flatten_weights(steered), flatten_weights(unsteered))


def test_a_replay_ends_when_it_is_told_to(shard: Path) -> None:
    endless_steps = 10**9
    replay = make_replay(shard)

    replay.stopped.set()

    with pytest.raises(InterruptedError):
        replay.train_alone([(1, "ada", endless_steps)])

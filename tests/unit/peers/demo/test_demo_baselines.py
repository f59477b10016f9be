"""The demo's baseline models, which the Shared Base is compared with, train like the built-in trainer."""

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


def replay(shard: Path, outer_lr: float = 1.0, steering: Steering | None = None) -> Replay:
    """Ada draws the batches of `run_trainer`, and Bo draws others."""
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
    updates, _ = run_trainer(TUNED_TRAINING, shard, tmp_path)
    again = replay(shard, outer_lr=0.5)  # as the node of `trained`
    moved_N = flatten_weights(again.untrained) - flatten_weights(again.train_together({1: ["ada"], 2: ["ada"]}))
    np.testing.assert_allclose(moved_N, 0.5 * sum(updates), rtol=1e-4, atol=1e-6)


def test_one_unmasked_peer_equals_that_peer_training_alone(shard: Path) -> None:
    alone = replay(shard).train_alone([(1, "ada", TUNED_TRAINING.inner_steps), (2, "ada", TUNED_TRAINING.inner_steps)])
    np.testing.assert_allclose(
        flatten_weights(replay(shard).train_together({1: ["ada"], 2: ["ada"]})), flatten_weights(alone), atol=1e-6
    )


def test_two_unmasked_peers_move_the_base_by_their_mean(shard: Path) -> None:
    ada_N, bo_N = (
        flatten_weights(replay(shard).train_alone([(1, peer, TUNED_TRAINING.inner_steps)])) for peer in ("ada", "bo")
    )
    assert np.abs(ada_N - bo_N).max() > 1e-4
    np.testing.assert_allclose(
        flatten_weights(replay(shard).train_together({1: ["ada", "bo"]})), (ada_N + bo_N) / 2, atol=1e-6
    )


def test_amended_learning_rate_applies_after_the_round_that_commits_it(shard: Path) -> None:
    updates = [(number, "ada", TUNED_TRAINING.inner_steps) for number in (1, 2)]
    stopped = replay(shard, steering=Steering(command="", inner_lr=0.0, from_round=1)).train_alone(updates)
    np.testing.assert_array_equal(flatten_weights(stopped), flatten_weights(replay(shard).train_alone(updates[:1])))
    never = replay(shard, steering=Steering(command="", inner_lr=0.0)).train_alone(updates)
    np.testing.assert_array_equal(flatten_weights(never), flatten_weights(replay(shard).train_alone(updates)))


def test_a_replay_ends_when_it_is_told_to(shard: Path) -> None:
    again = replay(shard)
    again.stopped.set()
    with pytest.raises(InterruptedError):
        again.train_alone([(1, "ada", 10**9)])

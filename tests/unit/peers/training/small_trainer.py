"""Runs the built-in trainer's real loop on a small model for two rounds, with a thread that plays its node."""

import json
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from peers.data.shards.sampler import PackedSampler
from peers.machine.device import Device
from peers.models.model import build
from peers.training.feed import Feed
from peers.training.inner_loop import run_inner_loop
from peers.training.state.inner_state import InnerState
from peers.training.step import InnerStep
from swarm.charter.manifest import RateDecay, Recipe, Training
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.node.training.messages import Base, FromTrainer, Idle, Skipped
from swarm.vector.outer import OuterStep
from tests.unit.diloco.fake_node import BackgroundScript, FakeNode, flatten_weights, play_rounds

SMALL_MODEL_CONFIG = json.dumps(
    {
        "model_type": "llama",
        "vocab_size": 256,
        "hidden_size": 16,
        "intermediate_size": 24,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "num_key_value_heads": 2,
    }
)
CPU = Device("cpu", "a small machine", memory_bytes=2**30, precisions=("fp32",))
ROUNDS = 2
PLAIN_TRAINING = Training(inner_steps=4, batch_size=3, sequence_length=24)
"""The settings of the first release: plain AdamW at a constant learning rate."""
TUNED_TRAINING = msgspec.structs.replace(
    PLAIN_TRAINING, recipe=Recipe(beta2=0.95, decays_vectors=False, max_grad_norm=0.5, warmup_steps=6)
)
"""The same with clipping, warm-up and no weight decay on vectors. `run_trainer` adds `LR_DECAY` to it."""
LR_DECAY = RateDecay(from_round=2, rounds=1)
ADAPTIVE_LR_FACTOR = 1.25


class TrainerResult(NamedTuple):
    updates: list[np.ndarray]
    """The update of each round."""
    reports: list[str]
    """What the trainer has said about its set-up and about skipped steps."""


class _SchedulingNode(FakeNode):
    """A node that sends the learning rate's schedule with each base, and collects reports of missing steps."""

    def __init__(self, elements: int, lr_decay: RateDecay, *, is_adaptive: bool, is_fresh: bool) -> None:
        super().__init__(elements)
        self._lr_decay = lr_decay
        self._is_adaptive = is_adaptive
        self._is_fresh = is_fresh
        self.reports: list[str] = []

    def send_base(self, round_number: int, base_N: np.ndarray) -> None:
        outer_step = None
        if self._is_adaptive:
            outer_step = OuterStep(inner_lr_factor=ADAPTIVE_LR_FACTOR, weight_decay_share=0.5**round_number)
        self.store_base(base_N)
        self.send(Base(round_number, lr_decay=self._lr_decay, outer_step=outer_step, is_fresh=self._is_fresh))

    def receive(self) -> FromTrainer:
        while True:
            message = super().receive()
            match message:
                case Skipped():
                    self.reports.append(f"{message.steps} left out")
                case Idle():
                    self.reports.append("idle" if message.is_idle else "back")
                case _:
                    return message


def apply_half_of_update(base_N: np.ndarray, update_N: np.ndarray, round_number: int) -> np.ndarray:
    """Return the next base. This is the outer step of `run_trainer`."""
    return (base_N - 0.5 * update_N).astype(np.float32)


def make_sampler(shard: Path) -> PackedSampler:
    """Return a sampler that draws the same batches as `run_trainer` does."""
    return PackedSampler([shard], PLAIN_TRAINING.batch_size, PLAIN_TRAINING.sequence_length, seed=5)


def run_trainer(
    training: Training, shard: Path, folder: Path, *, is_adaptive: bool = False, is_fresh: bool = False
) -> TrainerResult:
    """Train a fresh model on the shard's tokens for `ROUNDS` rounds.

    Args:
        folder: Where the optimizer's state is saved, and resumed from if an earlier call has left one.
        is_adaptive: Whether the node raises the rate by `ADAPTIVE_LR_FACTOR`, and halves weight decay in each round.
        is_fresh: Whether the node has the optimizer discard its state with each base, as after a rollback.
    """
    model = build(SMALL_MODEL_CONFIG, seed=2)
    base_N = flatten_weights(model)
    lr_decay = RateDecay() if training == PLAIN_TRAINING else LR_DECAY
    node = _SchedulingNode(base_N.size, lr_decay, is_adaptive=is_adaptive, is_fresh=is_fresh)
    updates: list[np.ndarray] = []

    with BackgroundScript(lambda: updates.extend(play_rounds(node, base_N, ROUNDS, apply_half_of_update))):
        try:
            step = InnerStep(model, training, CPU, on_change=lambda _, reason: node.reports.append(reason))
            saved_state = InnerState(folder, model, step.inner, digest="same set-up")
            optimizer = SwarmOptimizer(model, step.inner, node.trainer, node.shared, training)
            with Feed(make_sampler(shard).batches(), CPU) as feed:
                run_inner_loop(optimizer, step, feed, node.trainer, saved_state)
        finally:
            node._trainer_socket.close()  # so that the node does not wait for a trainer that has failed
    node.close()
    return TrainerResult(updates, node.reports)

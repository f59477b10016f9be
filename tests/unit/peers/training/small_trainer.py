"""Trains a small model with the built-in trainer."""

import json
from pathlib import Path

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
from swarm.node.training.messages import Base, FromTrainer, Skipped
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
CPU = Device("cpu", "a small machine", 2**30, ("fp32",))
PLAIN_TRAINING = Training(inner_steps=4, batch_size=3, sequence_length=24)
TUNED_TRAINING = msgspec.structs.replace(
    PLAIN_TRAINING,
    recipe=Recipe(beta2=0.95, decays_vectors=False, max_grad_norm=0.5, warmup_steps=6),
)
LR_DECAY = RateDecay(from_round=2, rounds=1)
ROUNDS = 2


class Node(FakeNode):
    """Keeps the trainer's reports about its setup apart, and tells the trainer when the rate falls."""

    said: list[str]
    decay: RateDecay
    is_adaptive = False

    def send_base(self, round_number: int, base_N: np.ndarray) -> None:
        self.store_base(base_N)
        step = OuterStep(inner_lr_factor=1.25, weight_decay_share=0.5**round_number) if self.is_adaptive else None
        self.send(Base(round_number, lr_decay=self.decay, outer_step=step))

    def receive(self) -> FromTrainer:
        while isinstance(message := super().receive(), Skipped):
            self.said.append(f"{message.steps} left out")
        return message


def halve(base_N: np.ndarray, update_N: np.ndarray, round_number: int) -> np.ndarray:
    return (base_N - 0.5 * update_N).astype(np.float32)


def make_sampler(shard: Path) -> PackedSampler:
    return PackedSampler([shard], PLAIN_TRAINING.batch_size, PLAIN_TRAINING.sequence_length, seed=5)


def run_trainer(
    training: Training, shard: Path, folder: Path, *, is_adaptive: bool = False
) -> tuple[list[np.ndarray], list[str]]:
    """The updates of the built-in trainer, and its reports."""
    model = build(SMALL_MODEL_CONFIG, seed=2)
    node = Node(flatten_weights(model).size)
    node.said, node.decay = [], RateDecay() if training == PLAIN_TRAINING else LR_DECAY
    node.is_adaptive = is_adaptive
    updates: list[np.ndarray] = []
    base_N = flatten_weights(model)
    with BackgroundScript(lambda: updates.extend(play_rounds(node, base_N, ROUNDS, halve))):
        try:
            step = InnerStep(model, training, CPU, on_change=lambda _, reason: node.said.append(reason))
            kept = InnerState(folder, model, step.inner, "these")
            optimizer = SwarmOptimizer(model, step.inner, node.trainer, node.shared, training)
            with Feed(make_sampler(shard).batches(), CPU) as feed:
                run_inner_loop(optimizer, step, feed, node.trainer, kept)
        finally:
            node._trainer_socket.close()  # a trainer that failed is not waited for
    node.close()
    return updates, node.said

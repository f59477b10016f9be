"""The built-in trainer's inner steps, with a node played by a thread."""

import json
from collections.abc import Callable
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from torch import Tensor, nn

from peers.data.shards.layout import ShardWriter
from peers.data.shards.sampler import PackedSampler
from peers.machine.device import Device
from peers.models.loss import causal_loss
from peers.models.model import build
from peers.running.messages import describe_event
from peers.training.feed import Feed
from peers.training.inner_loop import SkippedSteps, run_inner_loop
from peers.training.state.inner_state import InnerState
from peers.training.step import InnerStep
from swarm import events
from swarm.charter.manifest import RateDecay, Recipe, Training
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.node.training.messages import Base, Busy, FromTrainer, Skipped
from swarm.vector.flatten import named_parameters, scatter
from swarm.vector.outer import OuterStep
from tests.unit.diloco.fake_node import FakeNode, Script, rounds, vector_of

CONFIG = json.dumps(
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
OLD = Training(inner_steps=4, batch_size=3, sequence_length=24)
NEW = msgspec.structs.replace(
    OLD,
    recipe=Recipe(beta2=0.95, decays_vectors=False, max_grad_norm=0.5, warmup_steps=6),
)
DECAY = RateDecay(from_round=2, rounds=1)
ROUNDS = 2


class Node(FakeNode):
    """Keeps the trainer's reports about its setup apart, and tells the trainer when the rate falls."""

    said: list[str]
    decay: RateDecay
    is_adaptive = False

    def give_base(self, round_number: int, base_N: np.ndarray) -> None:
        self.put(base_N)
        step = OuterStep(inner_lr_factor=1.25, weight_decay_share=0.5**round_number) if self.is_adaptive else None
        self.send(Base(round_number, lr_decay=self.decay, outer_step=step))

    def hear(self) -> FromTrainer:
        while isinstance(message := super().hear(), Skipped):
            self.said.append(f"{message.steps} left out")
        return message


def halve(base_N: np.ndarray, update_N: np.ndarray, round_number: int) -> np.ndarray:
    return (base_N - 0.5 * update_N).astype(np.float32)


@pytest.fixture
def shard(tmp_path: Path) -> Path:
    writer = ShardWriter(tmp_path / "text", "uint8")
    writer.add(np.random.default_rng(1).integers(97, 123, 5_000), ends_document=True)
    writer.close()
    return tmp_path / "text"


def sampler_of(shard: Path) -> PackedSampler:
    return PackedSampler([shard], OLD.batch_size, OLD.sequence_length, seed=5)


def trained(
    training: Training, shard: Path, folder: Path, *, is_adaptive: bool = False
) -> tuple[list[np.ndarray], list[str]]:
    """The updates of the built-in trainer, and its reports."""
    model = build(CONFIG, seed=2)
    node = Node(vector_of(model).size)
    node.said, node.decay = [], RateDecay() if training == OLD else DECAY
    node.is_adaptive = is_adaptive
    updates: list[np.ndarray] = []
    base_N = vector_of(model)
    with Script(lambda: updates.extend(rounds(node, base_N, ROUNDS, halve))):
        try:
            step = InnerStep(model, training, CPU, on_change=lambda _, reason: node.said.append(reason))
            kept = InnerState(folder, model, step.inner, "these")
            optimizer = SwarmOptimizer(model, step.inner, node.trainer, node.shared, training)
            with Feed(sampler_of(shard).batches(), CPU) as feed:
                run_inner_loop(optimizer, step, feed, node.trainer, kept)
        finally:
            node._trainer_socket.close()  # a trainer that failed is not waited for
    node.close()
    return updates, node.said


def test_only_the_first_step_reports_its_share(shard: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shares: list[float] = []
    monkeypatch.setattr("peers.training.inner_loop._SHARE_EVERY_S", -1)
    monkeypatch.setattr("peers.training.inner_loop.Busy", lambda text, done: shares.append(done) or Busy(text, done))
    trained(OLD, shard, tmp_path)
    assert shares == sorted(set(shares))
    assert shares[0] < 0.2
    assert shares[-1] == 0.99


def by_hand(shard: Path, step: Callable[[nn.Module, Tensor, int], None]) -> list[np.ndarray]:
    """The updates of a bare loop, in which `step` makes the inner steps."""
    model = build(CONFIG, seed=2)
    base_N = vector_of(model)
    updates = list[np.ndarray]()
    batches = sampler_of(shard).batches()
    for number in range(1, ROUNDS + 1):
        scatter(base_N, named_parameters(model))
        for made in range(OLD.inner_steps):
            step(model, torch.from_numpy(next(batches)), (number - 1) * OLD.inner_steps + made)
        updates.append(base_N - vector_of(model))
        base_N = halve(base_N, updates[-1], number)
    return updates


def test_steps_under_a_first_release_charter_are_unchanged(shard: Path, tmp_path: Path) -> None:
    """The steps are the same bit for bit: one AdamW over all parameters, at one rate, whose moments live on."""
    optimizers: dict[int, torch.optim.Optimizer] = {}

    def step(model: nn.Module, tokens_BL: Tensor, number: int) -> None:
        inner = optimizers.setdefault(
            0, torch.optim.AdamW(model.parameters(), lr=OLD.inner_lr, weight_decay=OLD.inner_weight_decay)
        )
        causal_loss(model, tokens_BL).backward()
        inner.step()
        inner.zero_grad()

    updates, said = trained(OLD, shard, tmp_path)
    for ours, plain in zip(updates, by_hand(shard, step), strict=True):
        np.testing.assert_array_equal(ours, plain)
    assert said == ["as this machine was found"]


def test_hyperparameters_apply_clipping_warm_up_and_decay(shard: Path, tmp_path: Path) -> None:
    """The steps are the same as written out: the rate rises over six steps, and falls in the second round."""
    shares = [1 / 6, 2 / 6, 3 / 6, 4 / 6, 5 / 6, 0.75, 0.5, 0.25]
    optimizers: dict[int, torch.optim.Optimizer] = {}

    def step(model: nn.Module, tokens_BL: Tensor, number: int) -> None:
        vectors = [each for each in model.parameters() if each.ndim < 2]
        matrices = [each for each in model.parameters() if each.ndim == 2]
        groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
        inner = optimizers.setdefault(0, torch.optim.AdamW(groups, betas=(0.9, 0.95), fused=True))
        for group in inner.param_groups:
            group["lr"] = 1.25 * OLD.inner_lr * shares[number]
        inner.param_groups[0]["weight_decay"] = 0.05 if number < OLD.inner_steps else 0.025
        causal_loss(model, tokens_BL).backward()
        assert nn.utils.clip_grad_norm_(model.parameters(), 0.5) > 0.5, "there is something to clip"
        inner.step()
        inner.zero_grad()

    for ours, plain in zip(trained(NEW, shard, tmp_path, is_adaptive=True)[0], by_hand(shard, step), strict=True):
        np.testing.assert_allclose(ours, plain, rtol=1e-4, atol=1e-7)


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_step_without_a_finite_loss_is_skipped_and_reported(
    shard: Path, tmp_path: Path, value: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = 0

    def sometimes_broken(model: nn.Module, tokens_BL: Tensor) -> Tensor:
        nonlocal calls
        calls += 1
        loss = causal_loss(model, tokens_BL)
        return loss * value if calls in (2, 3, 4) else loss

    monkeypatch.setattr("peers.training.step.loss_for", lambda *_, **__: sometimes_broken)
    updates, said = trained(NEW, shard, tmp_path)
    assert calls == ROUNDS * NEW.inner_steps, "a step that is left out counts as one of the round"
    assert all(np.isfinite(update_N).all() and update_N.any() for update_N in updates)
    assert said[1:] == ["1 left out", "2 left out"]


def test_many_skipped_steps_in_a_row_are_reported_with_a_remedy() -> None:
    messages: list[events.StepsSkipped] = []
    skipped = SkippedSteps(lambda steps, row: messages.append(events.StepsSkipped(round=1, steps=steps, in_a_row=row)))
    for was_made in (False, True, *[False] * 40, True, False):
        skipped.observe(was_made=was_made)
    assert [(event.steps, event.in_a_row) for event in messages] == [(1, 1), (2, 1), (4, 3), (8, 7), (16, 15), (32, 31)]
    advised = ["--device cpu" in text for event in messages for text, _ in describe_event(event)]
    assert advised == [False, False, False, False, True, True]


def test_restarted_trainer_resumes_with_its_moments(shard: Path, tmp_path: Path) -> None:
    first, _ = trained(NEW, shard, tmp_path)
    again, said = trained(NEW, shard, tmp_path)
    assert said[0].startswith("as this machine was found; the inner optimizer resumes from round ")
    assert not np.array_equal(first[0], again[0])

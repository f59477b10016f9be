"""The built-in trainer's inner steps, with a node played by a thread."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from peers.models.loss import causal_loss
from peers.models.model import build
from peers.running.messages import describe_event
from peers.training.inner_loop import SkippedSteps
from swarm import events
from swarm.node.training.messages import Busy
from swarm.vector.flatten import named_parameters, scatter
from tests.unit.diloco.fake_node import flatten_weights
from tests.unit.peers.training.small_trainer import (
    PLAIN_TRAINING,
    ROUNDS,
    SMALL_MODEL_CONFIG,
    TUNED_TRAINING,
    halve,
    make_sampler,
    run_trainer,
)


def test_only_the_first_step_reports_its_share(shard: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shares: list[float] = []
    monkeypatch.setattr("peers.training.inner_loop._SHARE_EVERY_S", -1)
    monkeypatch.setattr("peers.training.inner_loop.Busy", lambda text, done: shares.append(done) or Busy(text, done))
    run_trainer(PLAIN_TRAINING, shard, tmp_path)
    assert shares == sorted(set(shares))
    assert shares[0] < 0.2
    assert shares[-1] == 0.99


def by_hand(shard: Path, step: Callable[[nn.Module, Tensor, int], None]) -> list[np.ndarray]:
    """The updates of a bare loop, in which `step` makes the inner steps."""
    model = build(SMALL_MODEL_CONFIG, seed=2)
    base_N = flatten_weights(model)
    updates = list[np.ndarray]()
    batches = make_sampler(shard).batches()
    for number in range(1, ROUNDS + 1):
        scatter(base_N, named_parameters(model))
        for made in range(PLAIN_TRAINING.inner_steps):
            step(model, torch.from_numpy(next(batches)), (number - 1) * PLAIN_TRAINING.inner_steps + made)
        updates.append(base_N - flatten_weights(model))
        base_N = halve(base_N, updates[-1], number)
    return updates


def test_steps_under_a_first_release_charter_are_unchanged(shard: Path, tmp_path: Path) -> None:
    """The steps are the same bit for bit: one AdamW over all parameters, at one rate, whose moments live on."""
    optimizers: dict[int, torch.optim.Optimizer] = {}

    def step(model: nn.Module, tokens_BL: Tensor, number: int) -> None:
        inner = optimizers.setdefault(
            0,
            torch.optim.AdamW(
                model.parameters(), lr=PLAIN_TRAINING.inner_lr, weight_decay=PLAIN_TRAINING.inner_weight_decay
            ),
        )
        causal_loss(model, tokens_BL).backward()
        inner.step()
        inner.zero_grad()

    updates, said = run_trainer(PLAIN_TRAINING, shard, tmp_path)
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
            group["lr"] = 1.25 * PLAIN_TRAINING.inner_lr * shares[number]
        inner.param_groups[0]["weight_decay"] = 0.05 if number < PLAIN_TRAINING.inner_steps else 0.025
        causal_loss(model, tokens_BL).backward()
        assert nn.utils.clip_grad_norm_(model.parameters(), 0.5) > 0.5, "there is something to clip"
        inner.step()
        inner.zero_grad()

    for ours, plain in zip(
        run_trainer(TUNED_TRAINING, shard, tmp_path, is_adaptive=True)[0], by_hand(shard, step), strict=True
    ):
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
    updates, said = run_trainer(TUNED_TRAINING, shard, tmp_path)
    assert calls == ROUNDS * TUNED_TRAINING.inner_steps, "a step that is left out counts as one of the round"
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
    first, _ = run_trainer(TUNED_TRAINING, shard, tmp_path)
    again, said = run_trainer(TUNED_TRAINING, shard, tmp_path)
    assert said[0].startswith("as this machine was found; the inner optimizer resumes from round ")
    assert not np.array_equal(first[0], again[0])

"""The built-in trainer makes the same steps as a hand-written PyTorch loop, skips broken ones, and can resume.

`run_trainer` runs its real loop for two rounds of four steps, on the random letters of the fixture `shard`.
"""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from peers.models.loss import causal_loss
from peers.models.model import build
from peers.running.messages import describe_event
from peers.training import inner_loop
from peers.training.feed import Feed
from peers.training.inner_loop import SkippedSteps
from swarm import events
from swarm.node.training.messages import Busy
from swarm.storage.optimizer_files import STATE_FILE
from swarm.storage.save_schedule import SaveSchedule
from swarm.vector.flatten import named_parameters, scatter
from tests.unit.diloco.fake_node import flatten_weights
from tests.unit.peers.training.small_trainer import (
    ADAPTIVE_LR_FACTOR,
    PLAIN_TRAINING,
    ROUNDS,
    SMALL_MODEL_CONFIG,
    TUNED_TRAINING,
    apply_half_of_update,
    make_sampler,
    run_trainer,
)

STEPS_PER_ROUND = PLAIN_TRAINING.inner_steps
SET_UP_REPORT = "as this machine was found"
"""How the trainer explains its initial choice of settings."""


def test_only_the_first_step_reports_its_progress(shard: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reported_shares: list[float] = []

    def record_busy_message(text: str, share_done: float) -> Busy:
        reported_shares.append(share_done)
        return Busy(text, share_done)

    monkeypatch.setattr("peers.training.inner_loop._SHARE_EVERY_S", -1)  # report at every opportunity
    monkeypatch.setattr("peers.training.inner_loop.Busy", record_busy_message)

    run_trainer(PLAIN_TRAINING, shard, tmp_path)

    # The shares rise strictly, so no later step has begun to report again.
    assert reported_shares == sorted(set(reported_shares))
    assert reported_shares[0] < 0.2
    assert reported_shares[-1] == 0.99


def train_by_hand(model: nn.Module, shard: Path, make_step: Callable[[Tensor, int], None]) -> list[np.ndarray]:
    """Return the updates of the same rounds in a bare loop. `make_step` gets a batch and the step's index."""
    base_N = flatten_weights(model)
    batches = make_sampler(shard).batches()
    updates: list[np.ndarray] = []
    for round_index in range(ROUNDS):
        scatter(base_N, named_parameters(model))
        for step_in_round in range(STEPS_PER_ROUND):
            make_step(torch.from_numpy(next(batches)), round_index * STEPS_PER_ROUND + step_in_round)
        updates.append(base_N - flatten_weights(model))
        base_N = apply_half_of_update(base_N, updates[-1], round_index + 1)
    return updates


def test_steps_under_a_first_release_charter_are_unchanged(shard: Path, tmp_path: Path) -> None:
    """Bit for bit, they are those of one AdamW over all parameters, at one rate, whose moments outlast a round."""
    model = build(SMALL_MODEL_CONFIG, seed=2)
    adamw = torch.optim.AdamW(
        model.parameters(), lr=PLAIN_TRAINING.inner_lr, weight_decay=PLAIN_TRAINING.inner_weight_decay
    )

    def make_step(tokens_BL: Tensor, step_index: int) -> None:
        causal_loss(model, tokens_BL).backward()
        adamw.step()
        adamw.zero_grad()

    result = run_trainer(PLAIN_TRAINING, shard, tmp_path)

    for update_N, expected_N in zip(result.updates, train_by_hand(model, shard, make_step), strict=True):
        np.testing.assert_array_equal(update_N, expected_N)
    assert result.reports == [SET_UP_REPORT]


def test_hyperparameters_apply_clipping_warm_up_and_decay(shard: Path, tmp_path: Path) -> None:
    # The rate warms up over six steps. In the second round it also decays to zero, and the lower of the two counts.
    rate_shares = [1 / 6, 2 / 6, 3 / 6, 4 / 6, 5 / 6, 0.75, 0.5, 0.25]
    # The node halves the weight decay of 0.1 in each round.
    weight_decay_by_round = [0.05, 0.025]
    model = build(SMALL_MODEL_CONFIG, seed=2)
    matrices = [parameter for parameter in model.parameters() if parameter.ndim == 2]
    vectors = [parameter for parameter in model.parameters() if parameter.ndim < 2]
    groups = [{"params": matrices}, {"params": vectors, "weight_decay": 0.0}]
    adamw = torch.optim.AdamW(groups, betas=(0.9, 0.95), fused=True)

    def make_step(tokens_BL: Tensor, step_index: int) -> None:
        for group in adamw.param_groups:
            group["lr"] = ADAPTIVE_LR_FACTOR * TUNED_TRAINING.inner_lr * rate_shares[step_index]
        adamw.param_groups[0]["weight_decay"] = weight_decay_by_round[step_index // STEPS_PER_ROUND]
        causal_loss(model, tokens_BL).backward()
        gradient_norm = nn.utils.clip_grad_norm_(model.parameters(), max_norm=0.5)
        assert gradient_norm > 0.5, "there is something to clip"
        adamw.step()
        adamw.zero_grad()

    result = run_trainer(TUNED_TRAINING, shard, tmp_path, is_adaptive=True)

    for update_N, expected_N in zip(result.updates, train_by_hand(model, shard, make_step), strict=True):
        np.testing.assert_allclose(update_N, expected_N, rtol=1e-4, atol=1e-7)


@pytest.mark.parametrize("bad_factor", [float("nan"), float("inf")])
def test_step_without_a_finite_loss_is_skipped_and_reported(
    shard: Path, tmp_path: Path, bad_factor: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps_tried = 0

    def loss_with_three_bad_steps(model: nn.Module, tokens_BL: Tensor) -> Tensor:
        nonlocal steps_tried
        steps_tried += 1
        loss = causal_loss(model, tokens_BL)
        return loss * bad_factor if steps_tried in (2, 3, 4) else loss

    monkeypatch.setattr("peers.training.step.loss_for", lambda *_, **__: loss_with_three_bad_steps)

    result = run_trainer(TUNED_TRAINING, shard, tmp_path)

    assert steps_tried == ROUNDS * STEPS_PER_ROUND, "a skipped step counts as one of its round"
    for update_N in result.updates:
        assert np.isfinite(update_N).all()
        assert update_N.any()
    # Skipped steps are reported whenever their number has doubled, so the third is not.
    assert result.reports[1:] == ["1 left out", "2 left out"]


def test_many_skipped_steps_in_a_row_are_reported_with_a_remedy() -> None:
    reports: list[events.StepsSkipped] = []

    def report(steps: int, in_a_row: int) -> None:
        reports.append(events.StepsSkipped(round=1, steps=steps, in_a_row=in_a_row))

    skipped = SkippedSteps(report)

    # One step is skipped, then forty in a row, and then one more.
    for was_made in [False, True] + [False] * 40 + [True, False]:
        skipped.observe(was_made=was_made)

    assert [event.steps for event in reports] == [1, 2, 4, 8, 16, 32]
    assert [event.in_a_row for event in reports] == [1, 1, 3, 7, 15, 31]
    for event in reports:
        ((text, _),) = describe_event(event)
        assert ("--device cpu" in text) == (event.in_a_row >= 15)
        assert ("--precision fp32" in text) == (event.in_a_row >= 15)


def test_restarted_trainer_resumes_with_its_moments(shard: Path, tmp_path: Path) -> None:
    first = run_trainer(TUNED_TRAINING, shard, tmp_path)

    restarted = run_trainer(TUNED_TRAINING, shard, tmp_path)

    assert restarted.reports[0].startswith(f"{SET_UP_REPORT}; the inner optimizer resumes from round ")
    # Weights and batches are the same as before, so only the optimizer's moments can make this difference.
    assert not np.array_equal(first.updates[0], restarted.updates[0])


@pytest.mark.parametrize("is_fresh", [False, True])
def test_saved_state_is_removed_when_the_node_has_the_optimizer_discard_its_own(
    shard: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_fresh: bool
) -> None:
    run_trainer(TUNED_TRAINING, shard, tmp_path)
    monkeypatch.setattr(SaveSchedule, "is_due", lambda *_, **__: False)

    run_trainer(TUNED_TRAINING, shard, tmp_path, is_fresh=is_fresh)

    assert (tmp_path / STATE_FILE).exists() != is_fresh


def test_trainer_without_text_is_idle_and_then_continues_its_update(
    shard: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    take = Feed.take
    has_text = iter([True, True, False, False])
    monkeypatch.setattr(Feed, "take", lambda feed, sequences: take(feed, sequences) if next(has_text, True) else None)
    monkeypatch.setattr(inner_loop, "_TEXT_POLL_S", 0.0)

    result = run_trainer(PLAIN_TRAINING, shard, tmp_path)

    assert [report for report in result.reports if report in ("idle", "back")] == ["idle", "back"]
    assert len(result.updates) == ROUNDS

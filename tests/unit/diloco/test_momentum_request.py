"""Tests when a user's loop asks for outer momentum, and what it changes in return."""

import math
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from peers.founding.own_model import OWN_LOOP_OUTER
from swarm.charter.manifest import Training
from swarm.diloco.momentum_request import MomentumRequest
from swarm.node.training.messages import Base
from swarm.vector.outer import OuterStep
from tests.unit.diloco.fake_node import BackgroundScript, FakeNode, flatten_weights

STEPS = 500
ROUND_STEPS = 20
WITH_MOMENTUM = OuterStep(momentum=0.5, momentum_weight=0.5, weight_decay_share=0.5)
LOWERED_BETA1 = 2 / 3
"""Under `WITH_MOMENTUM`, the inner momentum may lag by two steps."""


def nanogpt_rate(step: int) -> float:
    if step < 100:
        return (step + 1) / 100
    return 0.55 + 0.45 * math.cos(math.pi * (step - 100) / (STEPS - 100))


def asking_steps(
    rate_at: Callable[[int], float],
    optimizer_class: type[torch.optim.Optimizer] = torch.optim.AdamW,
    *,
    delay_steps: int = 2,
    is_declined: bool = False,
) -> list[int]:
    """Return the numbers of the steps whose updates ask for momentum."""
    groups = optimizer_class([nn.Parameter(torch.zeros(1))]).param_groups
    request = MomentumRequest(is_declined=is_declined, tell=pytest.fail)
    request.delay_steps = delay_steps
    asking: list[int] = []
    for step in range(1, STEPS + 1):
        groups[0]["lr"] = rate_at(step - 1)
        request.on_step(groups)
        if step % ROUND_STEPS == 0 and request.on_update(ROUND_STEPS):
            asking.append(step)
    return asking


def test_a_loop_asks_from_the_end_of_its_warm_up() -> None:
    assert asking_steps(nanogpt_rate) == list(range(120, STEPS + 1, ROUND_STEPS))


def test_a_loop_that_fine_tunes_never_asks() -> None:
    assert not asking_steps(lambda step: 5e-5 * nanogpt_rate(step))


def test_a_loop_without_a_warm_up_waits_as_long() -> None:
    assert asking_steps(lambda step: 1 - step / STEPS)[0] == 100


@pytest.mark.parametrize("rate_at", [lambda _: 1.0, lambda step: 0.5 ** (step // 150)], ids=["constant", "stages"])
def test_a_loop_whose_rate_does_not_decay_never_asks(rate_at: Callable[[int], float]) -> None:
    assert not asking_steps(rate_at)


@pytest.mark.parametrize("optimizer_class", [torch.optim.SGD, torch.optim.RMSprop, torch.optim.Adafactor])
def test_only_optimizers_like_adam_ask(optimizer_class: type[torch.optim.Optimizer]) -> None:
    assert not asking_steps(nanogpt_rate, optimizer_class)


def test_a_loop_does_not_ask_if_it_declines_or_its_results_are_late() -> None:
    assert not asking_steps(nanogpt_rate, is_declined=True)
    assert not asking_steps(nanogpt_rate, delay_steps=ROUND_STEPS // 2)


@pytest.mark.parametrize(
    ("rate_at", "delay_steps", "causes"),
    [
        (lambda _: 1.0, 0, ["does not fall"]),
        (lambda step: 1 / step, ROUND_STEPS, ["longer rounds"]),
        (lambda step: 1 / step, 0, []),
        (lambda step: 1e-3 * step, 0, []),
        (lambda _: 5e-5, 0, []),
    ],
    ids=["constant", "late", "asking", "warming up", "fine-tuning"],
)
def test_a_loop_is_told_once_why_it_never_asks(
    rate_at: Callable[[int], float], delay_steps: int, causes: list[str]
) -> None:
    groups = torch.optim.AdamW([nn.Parameter(torch.zeros(1))]).param_groups
    told: list[str] = []
    request = MomentumRequest(is_declined=False, tell=told.append)
    request.delay_steps = delay_steps

    for step in range(1, 3 * STEPS):
        groups[0]["lr"] = rate_at(step)
        request.on_step(groups)
        if step % ROUND_STEPS == 0:
            request.on_update(ROUND_STEPS)

    assert all(cause in line for cause, line in zip(causes, told, strict=True))


@pytest.fixture
def model() -> nn.Module:
    return nn.Linear(8, 2)


@pytest.fixture
def node(model: nn.Module) -> Iterator[FakeNode]:
    with closing(FakeNode(flatten_weights(model).size)) as node:
        yield node


def answer_requests(node: FakeNode, base_N: np.ndarray, rounds: int) -> None:
    """Play a swarm whose rounds have momentum whenever this loop has asked for it."""
    node.receive_hello()
    node.store_base(base_N)
    outer_step = None
    for number in range(1, rounds + 1):
        node.send(Base(number, outer_step=outer_step))
        node.receive_update()
        outer_step = WITH_MOMENTUM if node.update_messages[-1].wants_momentum else OuterStep()
    node.stop(base_N, rounds)


@pytest.mark.parametrize("steps_directly", [False, True], ids=["step", "count_step"])
def test_steps_have_the_lowered_values_and_a_saved_optimizer_has_the_users(
    model: nn.Module, node: FakeNode, tmp_path: Path, caplog: pytest.LogCaptureFixture, steps_directly: bool
) -> None:
    inner = torch.optim.AdamW(model.parameters(), weight_decay=0.2)
    # This scheduler sets beta1 in every step, between 0.85 and 0.95.
    scheduler = torch.optim.lr_scheduler.OneCycleLR(inner, 1e-3, total_steps=STEPS, pct_start=0.1)
    (group,) = inner.param_groups
    own_keys = set(group)
    used: list[tuple[float, float]] = []
    inner.register_step_post_hook(lambda *_: used.append((group["betas"][0], group["weight_decay"])))

    run = node.join(Training(inner_steps=ROUND_STEPS), tmp_path, outer=OWN_LOOP_OUTER)
    with BackgroundScript(lambda: answer_requests(node, flatten_weights(model), rounds=7)), run:
        optimizer = run.wrap(model, inner)
        while not optimizer.is_finished:
            model(torch.ones(8)).sum().backward()
            if steps_directly:
                inner.step()
                optimizer.count_step()
            else:
                optimizer.step()
            (saved,) = optimizer.state_dict()["param_groups"]
            assert set(saved) == own_keys
            assert saved["betas"][0] >= 0.85
            assert saved["weight_decay"] == 0.2
            scheduler.step()

    assert all(beta1 >= 0.85 and weight_decay == 0.2 for beta1, weight_decay in used[:100])
    assert used[100:] == [(pytest.approx(LOWERED_BETA1), 0.1)] * 40
    (line,) = caplog.messages
    assert "beta1 of at most 0.67" in line
    assert "outer_momentum=False" in line


def test_a_declining_loop_keeps_its_settings_among_others_that_ask() -> None:
    groups = torch.optim.AdamW([nn.Parameter(torch.zeros(1))]).param_groups
    before = dict(groups[0])
    told: list[str] = []
    request = MomentumRequest(is_declined=True, tell=told.append)
    request.on_update(ROUND_STEPS)

    for _ in range(2):
        request.apply_limits(groups, WITH_MOMENTUM)

    assert groups[0] == before
    assert len(told) == 1
    assert "keeps its own settings" in told[0]

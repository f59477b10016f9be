"""In a run with a declared optimizer, a loop sends its gradients with its optimizer's settings, or is told why not."""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from swarm.chain.declared_step import agreed_settings
from swarm.charter.manifest import DeclaredOuter, Training
from swarm.diloco.buffers import vector_by_layout
from swarm.diloco.declaration import declare
from swarm.diloco.layout import Entry, Layout
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.errors import UsageError
from swarm.node.training.messages import Account, Base, UpdateMade
from swarm.vector.declared_rule import DeclaredRule
from swarm.vector.flatten import gather, named_parameters, tensor_spans
from swarm.vector.optimizer_settings import (
    FEW_GROUPS,
    MAX_GROUPS,
    MAX_SETTINGS_BYTES,
    MAX_SPANS,
    MAX_SPANS_OF_FEW_GROUPS,
    OptimizerSettings,
    ParameterGroup,
)
from swarm.vector.outer import OuterStep
from swarm.versioning import serialization
from tests.async_tests import in_real_time
from tests.unit.diloco.fake_node import BackgroundScript, FakeNode, flatten_weights, ignore_update, rounds_in_background
from tests.unit.node.training.trainer_link import HEAD, open_trainer_link

TRAINING = Training(mode="gradient", inner_steps=1)
INPUTS = torch.arange(12.0).reshape(3, 4) / 10


def settings_with(lr: float, algorithm: str = "sgd") -> OptimizerSettings:
    return OptimizerSettings((ParameterGroup(algorithm, lr),), (0,), (0,))


@pytest.mark.parametrize(
    ("make_optimizer", "cause"),
    [
        (torch.optim.RMSprop, "it is torch.optim.rmsprop.RMSprop"),
        (partial(torch.optim.AdamW, amsgrad=True), "amsgrad=True"),
        (partial(torch.optim.SGD, lr=20), "from 0 to 10"),
    ],
)
def test_an_optimizer_that_the_run_cannot_follow_is_refused(
    model: nn.Module, node: FakeNode, tmp_path: Path, make_optimizer: Callable, cause: str
) -> None:
    run = node.join(TRAINING, tmp_path, outer=DeclaredOuter())

    with pytest.raises(UsageError, match=cause):
        run.wrap(model, make_optimizer(model.parameters()))


def test_a_loop_is_told_if_the_charter_fixes_the_optimizer(
    model: nn.Module, node: FakeNode, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with rounds_in_background(node, flatten_weights(model), rounds=0), node.join(TRAINING, tmp_path) as run:
        run.wrap(model, torch.optim.RMSprop(model.parameters()))

    assert "have no effect" in caplog.text


@pytest.mark.parametrize(
    ("counted_round", "warning"),
    [(lambda number: number, "learning rate 0.5 instead of this loop's 0.1"), (lambda _: 0, "came too late")],
    ids=["overruled", "late"],
)
def test_a_loop_is_told_once_if_the_steps_are_not_its_own(
    model: nn.Module,
    node: FakeNode,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    counted_round: Callable[[int], int],
    warning: str,
) -> None:
    def play_node() -> None:
        node.receive_hello()
        node.send_base(1, flatten_weights(model))
        for number in range(1, 5):
            node.receive_update()
            step = OuterStep(optimizer=settings_with(lr=0.5), optimizer_steps=number, global_steps=number)
            node.send(Base(number + 1, outer_step=step, account=Account(counted_round=counted_round(number))))
        node.receive()

    with BackgroundScript(play_node), node.join(TRAINING, tmp_path, outer=DeclaredOuter()) as run:
        optimizer = run.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1))
        while optimizer.global_step < 4:
            model(INPUTS).sum().backward()
            optimizer.step()

    assert caplog.text.count(warning) == 1


@pytest.mark.parametrize("steps_directly", [False, True])
def test_a_grad_scaler_sends_unscaled_gradients_and_skips_an_overflow(
    model: nn.Module, node: FakeNode, tmp_path: Path, steps_directly: bool
) -> None:
    gradients = torch.autograd.grad(model(INPUTS).sum(), list(named_parameters(model).values()))
    inner = torch.optim.AdamW(model.parameters(), fused=True)
    scheduler = torch.optim.lr_scheduler.StepLR(inner, step_size=1, gamma=0.5)
    scaler = torch.amp.GradScaler("cpu")

    with (
        rounds_in_background(node, flatten_weights(model), rounds=1, outer_step=ignore_update) as updates,
        node.join(TRAINING, tmp_path, outer=DeclaredOuter()) as run,
    ):
        optimizer = run.wrap(model, inner)
        for loss_factor in (torch.inf, 1.0):
            scaler.scale(loss_factor * model(INPUTS).sum()).backward()
            scaler.step(inner if steps_directly else optimizer)
            scaler.update()
            scheduler.step()
            optimizer.zero_grad()
            if steps_directly:
                optimizer.count_step()

    np.testing.assert_allclose(updates[0], torch.cat([gradient.flatten() for gradient in gradients]), rtol=1e-6)
    assert node.update_messages[0].optimizer.groups[0].lr == 0.0005


@pytest.mark.parametrize("steps_directly", [False, True])
def test_a_fixed_optimizer_gets_every_gradient_and_the_loop_keeps_them(
    model: nn.Module, node: FakeNode, tmp_path: Path, steps_directly: bool
) -> None:
    parameters = list(named_parameters(model).values())
    inner = torch.optim.SGD(parameters[:1], lr=0.1)

    with (
        rounds_in_background(node, flatten_weights(model), rounds=1, outer_step=ignore_update) as updates,
        node.join(TRAINING, tmp_path) as run,
    ):
        optimizer = run.wrap(model, inner)
        model(INPUTS).sum().backward()
        if steps_directly:
            inner.step()
        gradient_N = torch.cat([parameter.grad.flatten() for parameter in parameters])
        if steps_directly:
            optimizer.count_step()
        else:
            optimizer.step()

    np.testing.assert_array_equal(updates[0], gradient_N)


def test_a_lone_peer_with_batch_norm_trains_like_a_plain_loop() -> None:
    def make_model() -> nn.Module:
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(4, 3, bias=False), nn.BatchNorm1d(3))

    def train(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for step in range(3):
            model(INPUTS.sin() + step).cos().sum().backward()
            optimizer.step()
            optimizer.zero_grad()

    model, plain_model = make_model(), make_model()
    floats = {name: tensor for name, tensor in model.state_dict().items() if tensor.is_floating_point()}
    layout = Layout({name: Entry("float32", tuple(tensor.shape)) for name, tensor in floats.items()}, {})
    named, buffers = vector_by_layout(model, layout)
    initial_N = np.empty(sum(tensor.numel() for tensor in named.values()), np.float32)
    gather(named, initial_N)
    state = DeclaredRule().zero_state(initial_N.size)

    def outer_step(base_N: np.ndarray, update_N: np.ndarray, number: int) -> np.ndarray:
        step = OuterStep(optimizer=node.update_messages[-1].optimizer, optimizer_steps=number)
        DeclaredRule().step(base_N, state, update_N, number, scheduled=step)
        return base_N

    with (
        closing(FakeNode(initial_N.size)) as node,
        rounds_in_background(node, initial_N, rounds=3, outer_step=outer_step),
    ):
        inner = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9, weight_decay=0.1)
        link = (node.trainer, node.shared)
        train(
            model, SwarmOptimizer(model, inner, *link, TRAINING, named=named, buffers=buffers, declares_optimizer=True)
        )

    train(plain_model, torch.optim.SGD(plain_model.parameters(), lr=0.01, momentum=0.9, weight_decay=0.1))
    torch.testing.assert_close(model.state_dict(), plain_model.state_dict())


@pytest.mark.parametrize(
    ("declared", "last", "agreed"),
    [
        ([settings_with(0.1), settings_with(9.0), settings_with(0.2)], None, settings_with(0.2)),
        ([settings_with(0.001), settings_with(0.4)], settings_with(0.5), settings_with(0.4)),
        ([settings_with(0.9), settings_with(0.4)], settings_with(0.5), settings_with(0.4)),
        ([settings_with(0.1, "adam"), settings_with(0.4)], settings_with(0.5), settings_with(0.4)),
        ([settings_with(0.1, "adam"), settings_with(0.4), settings_with(0.4)], None, settings_with(0.4)),
    ],
    ids=["outlier", "newcomer warms up", "newcomer at its peak", "newcomer with Adam", "minority with Adam"],
)
def test_no_single_trainer_changes_the_step(
    declared: list[OptimizerSettings], last: OptimizerSettings | None, agreed: OptimizerSettings
) -> None:
    assert agreed_settings(declared, [1] * len(declared), last) == agreed


@pytest.mark.parametrize(("groups", "spans"), [(MAX_GROUPS, MAX_SPANS), (FEW_GROUPS, MAX_SPANS_OF_FEW_GROUPS)])
@in_real_time
async def test_the_largest_settings_fit_into_their_messages_in_every_round(groups: int, spans: int) -> None:
    group = ParameterGroup("nesterov", *[1.234567e-05] * 5)
    starts = tuple(index * 10**12 // spans for index in range(spans))
    settings = OptimizerSettings((group,) * groups, starts, tuple(index % groups for index in range(spans)))
    report = UpdateMade(round=1, tokens=10**9, loss=1.234, steps=1, optimizer=settings)

    assert len(serialization.to_msgpack(settings)) < MAX_SETTINGS_BYTES
    async with open_trainer_link(declares_optimizer=True) as link:
        for _ in range(3):
            coming = link.node.begin(HEAD)
            await link.receive()
            link.trainer.send(report)
            assert (await coming).optimizer == settings


def test_too_many_parameter_groups_are_refused() -> None:
    model = nn.ParameterList(torch.zeros(1) for _ in range(MAX_GROUPS + 1))
    optimizer = torch.optim.SGD([{"params": [parameter]} for parameter in model])

    with pytest.raises(UsageError, match="more than 64 parameter groups"):
        declare(optimizer, tensor_spans(named_parameters(model)))

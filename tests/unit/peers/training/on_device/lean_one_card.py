"""The lean mode on one small card."""

import json
from collections.abc import Iterator
from functools import partial

import numpy as np
import pytest
import torch
from simulated_device import kernels
from simulated_device.driver import DRIVER

from peers.machine.accelerator import Device, cpu
from peers.machine.device import NoMemoryError, probe
from peers.models.model import build
from peers.training.inner_optimizer import inner_optimizer, make_states
from peers.training.lean import stepping
from peers.training.lean.optimizer import step_down
from peers.training.lean.weights import make_lean
from peers.training.step import InnerStep, StepOptions
from swarm.diloco.inner_steps import InnerSteps
from swarm.diloco.scoring import temporarily_load
from swarm.vector.flatten import named_parameters, tensor_spans
from tests.unit.diloco.fake_node import flatten_weights
from tests.unit.peers.training.lean.small_models import (
    LLAMA,
    distance,
    first_moments_of,
    made,
    step_randomly,
    training_with,
    weights_of,
)
from tests.unit.peers.training.on_device.simulated_card import TOKENS_BL, extra_bytes, failing, leave

CARD = probe("sim")
TOKENS = TOKENS_BL[:2, :17]


@pytest.fixture(autouse=True)
def free_card() -> Iterator[None]:
    yield
    leave(None)


def lean_step(device: Device, optimizer: str, precision: str) -> InnerStep:
    options = StepOptions(memory_mode="lean", precision=precision)  # pyright: ignore[reportArgumentType]
    return InnerStep(build(json.dumps(LLAMA)), training_with(optimizer), device, options)


@pytest.mark.parametrize(("optimizer", "precision"), [("adamw", "fp16"), ("muon", "bf16")])
def test_a_lean_step_is_that_of_the_cpu(optimizer: str, precision: str) -> None:
    ours = lean_step(CARD, optimizer, precision)
    right = lean_step(cpu(), optimizer, "fp32")
    before = weights_of(right.model)
    kernels.PRODUCTS.clear()
    assert float(ours(TOKENS)) == pytest.approx(float(right(TOKENS)), abs=0.01)
    assert (torch.float16 if precision == "fp16" else torch.bfloat16) in kernels.PRODUCTS
    assert distance(weights_of(ours.model) - before, weights_of(right.model) - before) < 0.15


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_tensors_in_host_memory_get_the_same_step_through_little_memory(
    optimizer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stepping, "MAX_ELEMENTS", 8192)  # smaller pieces would get more than their share of staging
    found: list[torch.Tensor] = []
    for home in ("cpu", "sim"):
        model = build(json.dumps(LLAMA))
        make_lean(model, home)
        inner = inner_optimizer(model, training_with(optimizer), device=CARD)
        step_randomly(model, inner, 0)
        if home == "cpu" and optimizer == "adamw":
            assert 0 < extra_bytes(inner.step) <= stepping.SCRATCH_BYTES * 8192
        else:
            inner.step()
        found += [weights_of(model), inner.gradient_norm().cpu()]  # pyright: ignore[reportAttributeAccessIssue]
    torch.testing.assert_close(found[:2], found[2:], rtol=1e-6, atol=0)


def test_a_step_that_runs_out_of_memory_half_way_leaves_sound_weights_and_states() -> None:
    step = lean_step(CARD, "muon", "bf16")
    step(TOKENS)
    with failing(None) as callers:
        step.updater.step()
    for number in range(len(callers) // 5, len(callers), len(callers) // 4):
        before = weights_of(step.model)
        for each in step.model.parameters():
            each.grad = torch.ones_like(each)
        with failing(number), pytest.raises(NoMemoryError):
            step.updater.step()
        assert (weights_of(step.model) - before).abs().max() < 5 * step.training.inner_lr
    assert step(TOKENS).isfinite()
    assert first_moments_of(step.model, step.inner).isfinite().all()


def test_full_card_falls_back_to_lean_and_then_to_host_memory() -> None:
    training = training_with("adamw")
    model, inner = made("full", training)
    inner = inner_optimizer(model.to("sim"), training, device=CARD)
    make_states(inner)
    step_randomly(model, inner, 0)
    weights = weights_of(model)
    moments = first_moments_of(model, inner)
    model.zero_grad()
    again = partial(inner_optimizer, model, training, device=CARD)
    leave(0)
    held_bytes = DRIVER.used_bytes
    with failing(20), pytest.raises(torch.OutOfMemoryError):
        step_down(model, inner, again, "sim")
    inner = step_down(model, inner, again, "sim")
    lean_bytes = DRIVER.used_bytes
    assert held_bytes - lean_bytes > 6.5 * model.num_parameters()
    leave(0)
    inner = step_down(model, inner, again, "cpu")
    assert lean_bytes - DRIVER.used_bytes > 5 * model.num_parameters()
    assert distance(weights_of(model), weights) < 2**-16
    assert distance(first_moments_of(model, inner), moments) < 0.02


def test_a_trainer_that_waits_on_a_full_card_follows_the_run() -> None:
    model = lean_step(CARD, "adamw", "bf16").model
    weights = tensor_spans(named_parameters(model))
    before_N = flatten_weights(model)
    steps = InnerSteps(weights, before_N)
    update_N = np.ones_like(before_N)
    leave(0)
    steps.take_update(0, update_N, keeps_training=True)
    steps.follow(2 * before_N, [0])
    with temporarily_load(model, weights, before_N):
        pass
    assert not update_N.any()
    assert np.array_equal(flatten_weights(model), 2 * before_N)

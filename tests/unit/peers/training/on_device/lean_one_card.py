"""The lean memory mode on one small simulated card. `test_on_device.py` runs this file.

The *lean* mode holds weights in three bytes and the optimizer's moments in one each. A trainer in float32 falls back to
it (`step_down`) when the card is full, and from there to keeping the same tensors in the host's memory.
"""

import json
from collections.abc import Iterator
from functools import partial

import numpy as np
import pytest
import torch
from simulated_device import kernels
from simulated_device.driver import DRIVER

from peers.machine.accelerator import Device, Precision, cpu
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
from tests.unit.peers.models.operations import relative_error
from tests.unit.peers.training.lean.small_models import (
    LEAN_WEIGHT_PRECISION,
    LLAMA,
    ModelWithOptimizer,
    make_training,
    read_first_moments,
    read_weights,
)
from tests.unit.peers.training.on_device.simulated_card import (
    TOKENS_BL,
    end_game,
    fail_allocation,
    measure_peak_bytes,
    record_allocations,
    start_game,
)

CARD = probe("sim")
BATCH_BL = TOKENS_BL[:2, :17]


@pytest.fixture(autouse=True)
def free_card_afterwards() -> Iterator[None]:
    yield
    end_game()


def make_lean_step(device: Device, optimizer: str, precision: Precision) -> InnerStep:
    options = StepOptions(memory_mode="lean", precision=precision)
    return InnerStep(build(json.dumps(LLAMA)), make_training(optimizer), device, options)


@pytest.mark.parametrize(
    ("optimizer", "precision", "dtype"), [("adamw", "fp16", torch.float16), ("muon", "bf16", torch.bfloat16)]
)
def test_a_lean_step_is_that_of_the_cpu(optimizer: str, precision: Precision, dtype: torch.dtype) -> None:
    on_card = make_lean_step(CARD, optimizer, precision)
    on_cpu = make_lean_step(cpu(), optimizer, "fp32")
    initial_N = read_weights(on_cpu.model)
    kernels.PRODUCTS.clear()  # the dtypes in which the card has multiplied matrices

    loss = on_card(BATCH_BL)
    expected_loss = on_cpu(BATCH_BL)

    assert float(loss) == pytest.approx(float(expected_loss), abs=0.01)
    assert dtype in kernels.PRODUCTS
    assert relative_error(read_weights(on_card.model) - initial_N, read_weights(on_cpu.model) - initial_N) < 0.15


@pytest.mark.parametrize("optimizer_name", ["adamw", "muon"])
def test_tensors_in_host_memory_get_the_same_step_through_little_memory(
    optimizer_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The card steps such tensors one piece at a time."""
    piece_elements = 8192  # smaller pieces would get more than their share of the staging buffers
    monkeypatch.setattr(stepping, "MAX_ELEMENTS", piece_elements)

    def weights_and_norm_after_two_steps(location: str) -> list[torch.Tensor]:
        model = build(json.dumps(LLAMA))
        make_lean(model, location)
        optimizer = inner_optimizer(model, make_training(optimizer_name), device=CARD)
        ModelWithOptimizer(model, optimizer).step_randomly(seed=0)
        peak_bytes = measure_peak_bytes(optimizer.step)
        # Muon needs whole matrices, so this bound holds only for AdamW.
        if location == "cpu" and optimizer_name == "adamw":
            assert 0 < peak_bytes <= stepping.SCRATCH_BYTES * piece_elements
        return [read_weights(model), optimizer.gradient_norm().cpu()]  # pyright: ignore[reportAttributeAccessIssue]

    in_host_memory = weights_and_norm_after_two_steps("cpu")
    on_card = weights_and_norm_after_two_steps("sim")

    torch.testing.assert_close(in_host_memory, on_card, rtol=1e-6, atol=0)


def test_a_step_that_runs_out_of_memory_half_way_leaves_sound_weights_and_states() -> None:
    step = make_lean_step(CARD, "muon", "bf16")
    step(BATCH_BL)
    with record_allocations() as allocations:
        step.updater.step()
    count = len(allocations)

    # Fail at four points spread over the optimizer's step. No weight moves further than a step could move it.
    for index in range(count // 5, count, count // 4):
        weights_before = read_weights(step.model)
        for parameter in step.model.parameters():
            parameter.grad = torch.ones_like(parameter)
        with fail_allocation(index), pytest.raises(NoMemoryError):
            step.updater.step()
        assert (read_weights(step.model) - weights_before).abs().max() < 5 * step.training.inner_lr

    assert step(BATCH_BL).isfinite()
    assert read_first_moments(step.model, step.inner).isfinite().all()


def test_full_card_falls_back_to_lean_and_then_to_host_memory() -> None:
    model = build(json.dumps(LLAMA)).to("sim")
    make_optimizer = partial(inner_optimizer, model, make_training("adamw"), device=CARD)
    optimizer = make_optimizer()
    make_states(optimizer)
    ModelWithOptimizer(model, optimizer).step_randomly(seed=0)
    weights_before = read_weights(model)
    moments_before = read_first_moments(model, optimizer)
    model.zero_grad()

    # The conversion needs no free memory, and can be repeated if it fails. It shrinks 12 bytes a parameter to about 5.
    start_game(leaving_bytes=0)
    float32_bytes = DRIVER.used_bytes
    with fail_allocation(20), pytest.raises(torch.OutOfMemoryError):
        step_down(model, optimizer, make_optimizer, "sim")
    optimizer = step_down(model, optimizer, make_optimizer, "sim")
    lean_bytes = DRIVER.used_bytes
    assert float32_bytes - lean_bytes > 6.5 * model.num_parameters()

    # Moving to the host frees those 5 as well.
    start_game(leaving_bytes=0)
    optimizer = step_down(model, optimizer, make_optimizer, "cpu")
    assert lean_bytes - DRIVER.used_bytes > 5 * model.num_parameters()

    assert relative_error(read_weights(model), weights_before) < LEAN_WEIGHT_PRECISION
    assert relative_error(read_first_moments(model, optimizer), moments_before) < 0.02


def test_a_trainer_that_waits_on_a_full_card_follows_the_run() -> None:
    """Handing over an update, loading a new base, and loading a base only for scoring need no memory on the card."""
    model = make_lean_step(CARD, "adamw", "bf16").model
    spans = tensor_spans(named_parameters(model))
    base_N = flatten_weights(model)
    steps = InnerSteps(spans, base_N)
    update_N = np.ones_like(base_N)
    fragment = 0
    start_game(leaving_bytes=0)

    steps.take_update(fragment, update_N, keeps_training=True)
    steps.follow(2 * base_N, [fragment])
    with temporarily_load(model, spans, base_N):
        pass

    assert not update_N.any()
    assert np.array_equal(flatten_weights(model), 2 * base_N)

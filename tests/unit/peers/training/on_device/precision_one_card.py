"""A trainer measures whether 16 bits are fast, finite and accurate. `test_on_device.py` runs this file."""

import json
from dataclasses import replace
from typing import Any

import pytest
import torch
from simulated_device import kernels
from simulated_device.driver import DRIVER

from peers.machine.accelerator import MemoryMode, Precision
from peers.machine.device import probe
from peers.machine.trainer_options import TrainerOptions
from peers.models.model import build
from peers.training import precision_guard
from peers.training.step import InnerStep, StepOptions
from swarm.diloco.evaluation import read_metrics
from tests.unit.peers.models.operations import relative_error
from tests.unit.peers.training.on_device.simulated_card import (
    MODEL_CONFIG,
    TOKENS_BL,
    TRAINING,
    Fault,
    end_game,
    start_game,
    weights_of,
)

CARD = probe()
SHORT_TOKENS_BL = TOKENS_BL[:1, :17]
FALLBACK = "the trainer computes in fp32 from now on, which is slower, because this model"


def make_step(
    precision: Precision, warnings: list[str], options: StepOptions | None = None, **config: Any
) -> InnerStep:
    """Return a step on a card whose best precision is this one."""
    model = build(json.dumps(MODEL_CONFIG | {"num_hidden_layers": 1} | config))
    card = replace(CARD, precisions=("fp32", precision))
    return InnerStep(model, TRAINING, card, options or StepOptions(), warn=warnings.append)


def make_steps(step: InnerStep, count: int) -> list[bool]:
    """Make steps, and return whether each has changed the weights."""
    for _ in range(count):
        step(SHORT_TOKENS_BL)
    return step.updater.pop_step_outcomes()


def enlarge(step: InnerStep, name: str, factor: float) -> None:
    with torch.no_grad():
        for parameter in step.model.model.layers[0].get_submodule(name).parameters():
            parameter *= factor


@pytest.mark.parametrize(("slow", "chosen"), [((), "bf16"), (("bf16", "fp16"), "fp32")])
def test_a_card_that_is_slow_in_16_bits_computes_in_float32(
    slow: tuple[Precision, ...], chosen: Precision, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both cards offer the same precisions, as a T4 and a GTX 1660 do."""
    monkeypatch.setattr(DRIVER, "machine", replace(DRIVER.machine, cards=[replace(DRIVER.card, slow_precisions=slow)]))
    warnings: list[str] = []

    step = InnerStep(build(json.dumps(MODEL_CONFIG)), TRAINING, probe(), warn=warnings.append)

    assert step.precision == chosen
    expected = ["the trainer computes in fp32, because Simulated GPU is slow in bf16 and fp16"] if slow else []
    assert warnings == expected


def test_a_card_that_is_too_full_to_be_timed_keeps_its_precisions() -> None:
    start_game(leaving_bytes=2**16)
    try:
        assert probe().precisions == ("fp32", "bf16", "fp16")
    finally:
        end_game()


@pytest.mark.parametrize("memory_mode", ["float32", "lean", "streamed"])
def test_activations_beyond_the_range_of_fp16_cost_no_step(memory_mode: MemoryMode) -> None:
    warnings: list[str] = []
    step = make_step("fp16", warnings, StepOptions(memory_mode=memory_mode))
    in_float32 = make_step("fp16", [], StepOptions(memory_mode=memory_mode, precision="fp32"))
    enlarge(step, "mlp", 2048)
    enlarge(in_float32, "mlp", 2048)

    assert make_steps(step, 3) == [True] * 3
    assert warnings == [f"{FALLBACK} overflows in fp16"]
    assert step.precision == "fp32"

    make_steps(in_float32, 3)
    assert relative_error(weights_of(step), weights_of(in_float32)) < 1e-5


@pytest.mark.parametrize("precision", ["fp16", "bf16"])
def test_overflows_after_a_thousand_steps_lead_to_float32(precision: Precision) -> None:
    warnings: list[str] = []
    step = make_step(precision, warnings)
    fault = Fault(step)
    assert make_steps(step, 1) == [True]
    step._guard._steps = 1006  # in place of the steps themselves, which would take minutes here

    fault.is_on = True
    outcomes = make_steps(step, 5)

    # In bf16, only every eighth outcome is waited for until one is bad.
    assert outcomes == [precision == "fp16"] * 2 + [True] * 3
    assert warnings == [f"{FALLBACK} overflows in {precision}"]
    assert weights_of(step).isfinite().all()


def test_gradients_that_overflow_at_any_scale_are_computed_in_float32() -> None:
    step = make_step("fp16", [])
    scaler = step.accumulator.scaler
    scaler.load_state_dict(scaler.state_dict() | {"scale": 4.0})

    def spoil(gradient: torch.Tensor) -> torch.Tensor:
        return gradient if step.accumulator.precision == "fp32" else gradient * torch.inf

    step.model.lm_head.weight.register_hook(spoil)

    assert make_steps(step, 1) == [True]
    assert scaler.get_scale() == 4


def test_a_single_overflow_does_not_slow_later_steps() -> None:
    warnings: list[str] = []
    step = make_step("fp16", warnings)
    fault = Fault(step)
    make_steps(step, 1)

    fault.is_on = True
    assert make_steps(step, 1) == [True]
    fault.is_on = False
    assert make_steps(step, 1) == [True]

    assert step.accumulator.precision == "fp16"
    assert not warnings


def test_steps_that_fail_in_float32_too_change_neither_precision_nor_scale_nor_weights() -> None:
    warnings: list[str] = []
    step = make_step("fp16", warnings)
    Fault(step, spares_float32=False).is_on = True
    scale = step.accumulator.scaler.get_scale()
    weights = weights_of(step)

    assert make_steps(step, 2) == [False] * 2

    assert (step.precision, step.accumulator.scaler.get_scale()) == ("fp16", scale)
    assert torch.equal(weights_of(step), weights)
    assert not warnings


def test_an_overflow_is_skipped_if_float32_does_not_fit() -> None:
    step = make_step("fp16", [])
    Fault(step).is_on = True
    setting = step.accumulator.setting

    def refuse_float32(*_: object) -> None:
        if step.accumulator.precision == "fp32":
            raise torch.OutOfMemoryError("out of memory, as planned")

    step.model.register_forward_pre_hook(refuse_float32)

    assert make_steps(step, 1) == [False]
    assert (step.accumulator.precision, step.accumulator.setting) == ("fp16", setting)


def test_a_precision_that_the_user_chose_stays() -> None:
    step = make_step("bf16", [], StepOptions(trainer_options=TrainerOptions(precision="fp16")))
    Fault(step).is_on = True
    kernels.PRODUCTS.clear()

    assert make_steps(step, 2) == [False] * 2
    assert torch.float16 in kernels.PRODUCTS
    assert step.precision == "fp16"


def test_gradients_that_drown_in_rounding_lead_to_float32(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in pythia-14m, queries and keys get a large common part, so attention depends on digits that bf16 lacks."""
    monkeypatch.setattr(precision_guard, "TRIAL_EVERY_STEPS", 2)
    warnings: list[str] = []
    still_rope = {"rope_type": "default", "rope_theta": 1e30}
    step = make_step("bf16", warnings, attention_bias=True, rope_parameters=still_rope)
    make_steps(step, 2)
    assert not warnings

    attention = step.model.model.layers[0].self_attn
    enlarge(step, "self_attn", 8)
    with torch.no_grad():
        attention.q_proj.bias.view(2, -1)[:, 3] = 50
        attention.k_proj.bias.view(2, -1)[:, 3] = 1000
    make_steps(step, 1)

    [warning] = warnings
    assert warning.startswith(f"{FALLBACK}'s gradients are off by")
    assert step.accumulator.precision == "fp32"


def test_dropout_is_not_taken_for_rounding() -> None:
    warnings: list[str] = []
    step = make_step("bf16", warnings)
    step.model.model.norm.register_forward_hook(lambda _, __, output: torch.nn.functional.dropout(output, 0.5))

    make_steps(step, 1)

    assert not warnings


def test_metrics_leave_the_card_before_they_become_float64(monkeypatch: pytest.MonkeyPatch) -> None:
    """Apple's GPUs give garbage if one copy does both."""
    as_tensor = torch.as_tensor

    def as_on_a_mac(value: Any, **options: Any) -> torch.Tensor:
        converted = as_tensor(value, **options)
        return converted if value.is_cpu else converted.fill_(torch.nan)

    monkeypatch.setattr(torch, "as_tensor", as_on_a_mac)

    [recall] = read_metrics({"recall": torch.tensor([1.0, 0.5]).to("sim")}, higher_is_better=True)

    assert recall.values == [1.0, 0.5]

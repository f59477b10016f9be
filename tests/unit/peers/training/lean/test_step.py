"""Converting a model to the lean memory mode, and whole training steps with it, compared with steps in float32.

The *lean* mode holds each matrix in bfloat16 with eight more bits beside it, and the optimizer's moments in 8 bits.
"""

import json
from typing import Any

import pytest
import torch
from torch import Tensor

from peers.machine.accelerator import MemoryMode, Precision, cpu
from peers.models.model import build
from peers.training.lean.weights import is_lean, make_lean
from peers.training.step import InnerStep, StepOptions, model_for
from swarm.charter.manifest import Recipe, Training
from tests.long import LONG
from tests.unit.peers.models.operations import relative_error
from tests.unit.peers.training.lean.small_models import (
    LEAN_WEIGHT_PRECISION,
    LLAMA,
    make_training,
    read_first_moments,
    read_weights,
)

TOKENS_BL = torch.randint(40, (2, 17), generator=torch.Generator().manual_seed(0))
TIED_LLAMA = LLAMA | {"tie_word_embeddings": True}
MIXTRAL = LLAMA | {"model_type": "mixtral", "num_local_experts": 2}
NO_DROPOUT = {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}
GPT2 = {"model_type": "gpt2", "vocab_size": 256, "n_embd": 32, "n_layer": 1, "n_head": 2} | NO_DROPOUT
MAMBA = {"model_type": "mamba", "vocab_size": 256, "hidden_size": 32, "num_hidden_layers": 1}


def test_a_model_without_weights_keeps_its_ties_and_its_float32_buffers() -> None:
    """A lean trainer builds its model without weights, so that it never holds them in float32."""
    model = model_for(json.dumps(TIED_LLAMA), memory_mode="lean")
    ordinary_model = build(json.dumps(TIED_LLAMA))
    assert all(parameter.is_meta for parameter in model.parameters())

    make_lean(model, "cpu")

    assert is_lean(model)
    assert model.lm_head.weight is model.model.embed_tokens.weight
    assert not read_weights(model).any()
    assert model.num_parameters() == ordinary_model.num_parameters()
    dtypes_by_ndim = {(parameter.ndim, parameter.dtype) for parameter in model.parameters()}
    assert dtypes_by_ndim == {(2, torch.bfloat16), (1, torch.float32)}
    assert list(model.buffers())
    assert all(map(torch.equal, model.buffers(), ordinary_model.buffers(), strict=True))


def test_a_float32_model_keeps_its_parameters_and_sixteen_bits_of_its_weights() -> None:
    model = build(json.dumps(LLAMA))
    parameter_ids = [id(parameter) for parameter in model.parameters()]
    weights_before = read_weights(model)
    logits_before = model(TOKENS_BL).logits.detach()

    make_lean(model, "cpu")
    make_lean(model, "cpu")  # a second call must do no harm

    assert [id(parameter) for parameter in model.parameters()] == parameter_ids
    torch.testing.assert_close(read_weights(model), weights_before, rtol=LEAN_WEIGHT_PRECISION, atol=0)
    assert relative_error(model(TOKENS_BL).logits.detach(), logits_before) < 0.01


@pytest.mark.parametrize(
    ("config", "optimizer", "precision"),
    [
        pytest.param(TIED_LLAMA, "adamw", "fp32", id="tied llama"),
        pytest.param(LLAMA, "muon", "bf16", id="llama in bf16"),
        pytest.param(LLAMA, "adamw", "fp16", id="llama in fp16"),
        pytest.param(MIXTRAL, "muon", "fp32", id="mixtral"),
        pytest.param(GPT2, "adamw", "fp32", id="gpt2", marks=LONG),
        pytest.param(MAMBA, "adamw", "fp32", id="mamba", marks=LONG),
    ],
)
def test_clipped_steps_follow_those_in_float32(config: dict[str, Any], optimizer: str, precision: Precision) -> None:
    def change_in_three_steps(memory_mode: MemoryMode) -> Tensor:
        options = StepOptions(memory_mode=memory_mode, precision=precision)
        step = InnerStep(build(json.dumps(config)), make_training(optimizer), cpu(), options)
        weights_before = read_weights(step.model)
        for token_offset in range(3):
            step(TOKENS_BL + token_offset)
        assert step.updater.pop_step_outcomes() == [True] * 3, "no step was skipped"
        return read_weights(step.model) - weights_before

    assert relative_error(change_in_three_steps("lean"), change_in_three_steps("float32")) < 0.1


def first_moment_norm_after_overflow(memory_mode: MemoryMode, max_grad_norm: float) -> float:
    """Make one fp16 step whose loss scale is too high at first. AdamW's first moment is a tenth of the gradient."""
    training = Training(batch_size=2, sequence_length=16, recipe=Recipe(max_grad_norm=max_grad_norm))
    step = InnerStep(build(json.dumps(LLAMA)), training, cpu(), StepOptions(memory_mode=memory_mode, precision="fp16"))
    overflowing_scale = 2.0**22
    step.accumulator.scaler._init_scale = overflowing_scale

    step(TOKENS_BL)

    assert step.accumulator.scaler.get_scale() < overflowing_scale
    return float(read_first_moments(step.model, step.inner).norm())


def test_gradients_are_unscaled_and_an_overflow_is_retried() -> None:
    no_clipping = 0.0

    lean_norm = first_moment_norm_after_overflow("lean", no_clipping)

    assert lean_norm == pytest.approx(first_moment_norm_after_overflow("float32", no_clipping), rel=0.02)


def test_gradients_are_clipped_after_unscaling() -> None:
    max_grad_norm = 0.01

    lean_norm = first_moment_norm_after_overflow("lean", max_grad_norm)

    assert lean_norm == pytest.approx(first_moment_norm_after_overflow("float32", max_grad_norm), rel=0.02)
    assert lean_norm == pytest.approx(max_grad_norm / 10, rel=0.02)


def test_a_gradient_that_is_not_finite_changes_nothing() -> None:
    step = InnerStep(build(json.dumps(LLAMA)), make_training("muon"), cpu(), StepOptions(memory_mode="lean"))
    step(TOKENS_BL)
    weights_before = read_weights(step.model)
    moments_before = read_first_moments(step.model, step.inner)
    step.model.lm_head.weight.grad[7, 7] = torch.nan

    is_batch_done = step.updater.step()

    assert is_batch_done, "only an overflow in fp16 is worth repeating the batch"
    assert step.updater.pop_step_outcomes() == [True, False], "the second step was skipped"
    assert torch.equal(read_weights(step.model), weights_before)
    assert torch.equal(read_first_moments(step.model, step.inner), moments_before)

"""Lean models, and whole inner steps with them."""

import json
from typing import Any

import pytest
import torch
from torch import Tensor

from peers.machine.accelerator import Precision, cpu
from peers.models.model import build
from peers.training.lean.weights import is_lean, make_lean
from peers.training.step import InnerStep, StepOptions, model_for
from swarm.charter.manifest import Recipe, Training
from tests.long import long_after
from tests.unit.peers.training.lean.small_models import LLAMA, distance, first_moments_of, training_with, weights_of

TOKENS_BL = torch.randint(40, (2, 17), generator=torch.Generator().manual_seed(0))
NO_DROPOUT = {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}


def test_a_model_without_weights_keeps_its_ties_and_its_float32_buffers() -> None:
    config = json.dumps(LLAMA | {"tie_word_embeddings": True})
    model = model_for(config, memory_mode="lean")
    whole = build(config)
    assert all(each.is_meta for each in model.parameters())
    make_lean(model, "cpu")
    assert is_lean(model)
    assert model.lm_head.weight is model.model.embed_tokens.weight
    assert not weights_of(model).any()
    assert model.num_parameters() == whole.num_parameters()
    assert {(each.ndim, each.dtype) for each in model.parameters()} == {(2, torch.bfloat16), (1, torch.float32)}
    assert all(map(torch.equal, model.buffers(), whole.buffers()))
    assert list(model.buffers())


def test_a_float32_model_keeps_its_parameters_and_sixteen_bits_of_its_weights() -> None:
    model = build(json.dumps(LLAMA))
    parameters = list(map(id, model.parameters()))
    before = weights_of(model)
    logits = model(TOKENS_BL).logits
    for _ in range(2):
        make_lean(model, "cpu")
    assert list(map(id, model.parameters())) == parameters
    torch.testing.assert_close(weights_of(model), before, rtol=2**-16, atol=0)
    assert distance(model(TOKENS_BL).logits.detach(), logits.detach()) < 0.01


@pytest.mark.parametrize(
    ("config", "optimizer", "precision"),
    long_after(
        4,
        [
            (LLAMA | {"tie_word_embeddings": True}, "adamw", "fp32"),
            (LLAMA, "muon", "bf16"),
            (LLAMA, "adamw", "fp16"),
            (LLAMA | {"model_type": "mixtral", "num_local_experts": 2}, "muon", "fp32"),
            (
                {"model_type": "gpt2", "vocab_size": 256, "n_embd": 32, "n_layer": 1, "n_head": 2} | NO_DROPOUT,
                "adamw",
                "fp32",
            ),
            ({"model_type": "mamba", "vocab_size": 256, "hidden_size": 32, "num_hidden_layers": 1}, "adamw", "fp32"),
        ],
    ),
)
def test_clipped_steps_follow_those_in_float32(config: dict[str, Any], optimizer: str, precision: Precision) -> None:
    moved: list[Tensor] = []
    for memory_mode in ("lean", "float32"):
        options = StepOptions(memory_mode=memory_mode, precision=precision)
        step = InnerStep(build(json.dumps(config)), training_with(optimizer), cpu(), options)
        before = weights_of(step.model)
        for number in range(3):
            step(TOKENS_BL + number)
        assert step.updater.pop_step_outcomes() == [True] * 3
        moved.append(weights_of(step.model) - before)
    assert distance(*moved) < 0.1


def test_gradients_are_unscaled_and_clipped_and_an_overflow_is_retried() -> None:
    norms: list[float] = []
    for most in (0.0, 0.01):
        training = Training(batch_size=2, sequence_length=16, recipe=Recipe(max_grad_norm=most))
        for memory_mode in ("lean", "float32"):
            step = InnerStep(
                build(json.dumps(LLAMA)), training, cpu(), StepOptions(memory_mode=memory_mode, precision="fp16")
            )
            step.accumulator.scaler._init_scale = 2.0**22
            step(TOKENS_BL)
            assert step.accumulator.scaler.get_scale() < 2.0**22
            norms.append(float(first_moments_of(step.model, step.inner).norm()))
    assert norms[::2] == pytest.approx(norms[1::2], rel=0.02)
    assert norms[2] == pytest.approx(0.001, rel=0.02)


def test_a_gradient_that_is_not_finite_changes_nothing() -> None:
    step = InnerStep(build(json.dumps(LLAMA)), training_with("muon"), cpu(), StepOptions(memory_mode="lean"))
    step(TOKENS_BL)
    before = weights_of(step.model), first_moments_of(step.model, step.inner)
    step.model.lm_head.weight.grad[7, 7] = torch.nan
    assert step.updater.step()
    assert step.updater.pop_step_outcomes() == [True, False]
    assert all(map(torch.equal, (weights_of(step.model), first_moments_of(step.model, step.inner)), before))

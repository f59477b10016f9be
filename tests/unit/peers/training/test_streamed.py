"""The streamed mode with the CPU as its device: the arithmetic. `on_device/` tests copies and memory."""

import json
from dataclasses import replace
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from peers.data.masks import mask_prompts, sequence_of
from peers.machine.accelerator import MemoryMode, cpu
from peers.models.model import build
from peers.models.scoring import bits_per_byte
from peers.training.held_out import HeldOutText
from peers.training.step import InnerStep, StepOptions
from peers.training.streamed.accumulator import ACTIVE_HIDDEN_STATES, plan_passages
from peers.training.streamed.parts import NotStreamableError
from swarm.charter.manifest import Training
from tests.long import lab_after
from tests.unit.peers.models.architectures import BOS, EOS, TINY_CONFIGS

TRAINING = Training(inner_steps=2, batch_size=3, sequence_length=16, router_loss=True)
TOKENS_BL = torch.randint(256, (3, 17), generator=torch.Generator().manual_seed(0))
TOKENS_BL[0, 5] = TOKENS_BL[2, 9] = EOS
PACKED = StepOptions(boundary=EOS, bos=BOS)
NO_DROPOUT = {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}
CHAINS = sorted(
    set(TINY_CONFIGS) - {"gemma4", "gemma4_text"}, key=lambda name: (name not in ("llama", "olmoe", "gpt2"), name)
)


def step_of(
    name: str, memory_mode: MemoryMode, options: StepOptions = PACKED, room_bytes: int = 2**30, **config: Any
) -> InnerStep:
    model = build(json.dumps({"model_type": name} | TINY_CONFIGS[name] | config))
    step = InnerStep(
        model, TRAINING, replace(cpu(), memory_bytes=room_bytes), replace(options, memory_mode=memory_mode)
    )
    step.accumulator.setting = (1, True)
    return step


def require_same_gradients(ours: InnerStep, right: InnerStep, tokens_BL: Tensor = TOKENS_BL) -> None:
    losses = []
    for step in (ours, right):
        torch.manual_seed(1)
        losses.append(float(step.accumulator.backward(tokens_BL)))
    assert losses[0] == pytest.approx(losses[1], rel=1e-6)
    for (name, one), other in zip(ours.model.named_parameters(), right.model.parameters(), strict=True):
        assert (one.grad is None) == (other.grad is None), name
        if one.grad is not None:  # the sums differ by bfloat16's rounding
            assert (one.grad.float() - other.grad.float()).norm() <= 0.01 * other.grad.float().norm() + 1e-8, name


@pytest.mark.parametrize("name", lab_after(3, CHAINS))
def test_gradients_are_those_of_the_plain_pass(name: str) -> None:
    config = NO_DROPOUT if name == "gpt2" else {}
    require_same_gradients(step_of(name, "streamed", **config), step_of(name, "lean", **config))


def test_gradients_add_up_over_streamed_passes_and_only_targets_count() -> None:
    rows = [
        sequence_of([mask_prompts(row.tolist(), [at > 4 * n for at in range(17)])], 16)
        for n, row in enumerate(TOKENS_BL)
    ]
    chats_BL = torch.stack([torch.from_numpy(row) for row in rows])
    require_same_gradients(step_of("llama", "streamed", room_bytes=1), step_of("llama", "lean"), chats_BL)


def test_backward_pass_reuses_the_dropout_of_the_forward_pass() -> None:
    require_same_gradients(step_of("gpt2", "streamed"), step_of("gpt2", "lean"), TOKENS_BL[:1])


def test_scorers_call_a_streamed_model_like_any_other() -> None:
    steps = step_of("llama", "streamed"), step_of("llama", "lean")
    parameters = list(steps[0].model.parameters())
    scores = [
        (float(HeldOutText(TOKENS_BL.numpy(), step).loss_of(step.model)), bits_per_byte(step.model, b"abc" * 9, 8, 99))
        for step in steps
    ]
    assert scores[0] == scores[1]
    assert all(one is other for one, other in zip(parameters, steps[0].model.parameters(), strict=True))


@pytest.mark.parametrize(
    ("config", "why"),
    [
        ({}, "its layers take learned values"),
        ({"hidden_size_per_layer_input": 0}, "a layer does not simply take the output of the one before it"),
    ],
)
def test_non_sequential_layers_are_refused(config: dict[str, Any], why: str) -> None:
    with pytest.raises(NotStreamableError, match=f"Gemma4ForCausalLM cannot be streamed, since {why}.* lean mode"):
        step_of("gemma4_text", "streamed", **config)


@given(st.integers(1, 40), st.integers(1, 9), st.integers(0, 999), st.integers(0, 999))
def test_plan_has_the_fewest_streamed_passes_that_fit(count: int, layers: int, on_device: int, on_host: int) -> None:
    def fits(at_once: int, moved: int) -> bool:
        return 2 * at_once * (layers - moved + ACTIVE_HIDDEN_STATES) <= on_device and 2 * at_once * moved <= on_host

    planned = plan_passages(count, layers, 2, on_device, on_host)
    sizes = [size for size in range(1, count + 1) if any(fits(size, moved) for moved in range(layers + 1))]
    assert -(-count // planned.micro_batches) == -(-count // max(sizes, default=1))
    assert 2 * planned.micro_batches * planned.host_layers <= on_host
    if sizes:
        assert planned.host_layers == min(moved for moved in range(layers + 1) if fits(planned.micro_batches, moved))

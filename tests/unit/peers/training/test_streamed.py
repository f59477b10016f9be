"""The streamed memory mode computes the same gradients as the lean mode, whose weights it shares.

For a model that does not fit on the GPU, the streamed mode keeps the weights in the host's memory, and brings one layer
at a time to the GPU. In one *passage* through the layers it serves several micro-batches, and keeps each layer's inputs
for the backward pass. Here the CPU plays the GPU, which checks the arithmetic. `on_device/` checks copies and memory.
"""

import json
import math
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

LENGTH = 16
TRAINING = Training(inner_steps=2, batch_size=3, sequence_length=LENGTH, router_loss=True)
TOKENS_BL = torch.randint(256, (3, LENGTH + 1), generator=torch.Generator().manual_seed(0))
# Two of the sequences hold two documents each.
TOKENS_BL[0, 5] = EOS
TOKENS_BL[2, 9] = EOS
NO_DROPOUT = {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}
TYPES_IN_CI = ("gpt2", "llama", "olmoe")
OTHER_STREAMABLE_TYPES = sorted(TINY_CONFIGS.keys() - {*TYPES_IN_CI, "gemma4", "gemma4_text"})


def make_step(model_type: str, memory_mode: MemoryMode, device_bytes: int = 2**30, **config: Any) -> InnerStep:
    model = build(json.dumps({"model_type": model_type} | TINY_CONFIGS[model_type] | config))
    options = StepOptions(boundary=EOS, bos=BOS, memory_mode=memory_mode)
    step = InnerStep(model, TRAINING, replace(cpu(), memory_bytes=device_bytes), options)
    step.accumulator.setting = (1, True)  # micro-batches of one, with checkpointing
    return step


def backward(step: InnerStep, tokens_BL: Tensor) -> float:
    torch.manual_seed(1)  # for dropout
    return float(step.accumulator.backward(tokens_BL))


def assert_same_gradients(streamed: InnerStep, lean: InnerStep, tokens_BL: Tensor = TOKENS_BL) -> None:
    assert backward(streamed, tokens_BL) == pytest.approx(backward(lean, tokens_BL), rel=1e-6)

    for name, parameter in streamed.model.named_parameters():
        expected = lean.model.get_parameter(name).grad
        assert (parameter.grad is None) == (expected is None), name
        if expected is not None:
            # The gradients are summed in bfloat16, so they differ by its rounding.
            error = (parameter.grad.float() - expected.float()).norm()
            assert error <= 0.01 * expected.float().norm() + 1e-8, name


@pytest.mark.parametrize("model_type", lab_after(len(TYPES_IN_CI), [*TYPES_IN_CI, *OTHER_STREAMABLE_TYPES]))
def test_gradients_are_those_of_the_plain_pass(model_type: str) -> None:
    config = NO_DROPOUT if model_type == "gpt2" else {}

    assert_same_gradients(make_step(model_type, "streamed", **config), make_step(model_type, "lean", **config))


def test_gradients_add_up_over_streamed_passes_and_only_targets_count() -> None:
    # The sequences become conversations with ever longer prompts, whose tokens are no targets.
    conversations: list[Tensor] = []
    for tokens_L, prompt_length in zip(TOKENS_BL, (1, 5, 9), strict=True):
        is_target = [position >= prompt_length for position in range(LENGTH + 1)]
        conversations.append(torch.from_numpy(sequence_of([mask_prompts(tokens_L.tolist(), is_target)], LENGTH)))
    # With no memory to spare, each sequence takes a passage of its own.
    streamed = make_step("llama", "streamed", device_bytes=1)

    assert_same_gradients(streamed, make_step("llama", "lean"), torch.stack(conversations))


def test_backward_pass_reuses_the_dropout_of_the_forward_pass() -> None:
    assert_same_gradients(make_step("gpt2", "streamed"), make_step("gpt2", "lean"), TOKENS_BL[:1])


def test_scorers_call_a_streamed_model_like_any_other() -> None:
    def held_out_loss(step: InnerStep) -> float:
        return float(HeldOutText(TOKENS_BL.numpy(), step).nats_of(step.model).sum())

    def bits(step: InnerStep) -> float:
        return bits_per_byte(step.model, b"abc" * 9, window=8, limit_bytes=99)

    streamed = make_step("llama", "streamed")
    lean = make_step("llama", "lean")
    parameters_before = list(streamed.model.parameters())

    assert held_out_loss(streamed) == held_out_loss(lean)
    assert bits(streamed) == bits(lean)
    for before, after in zip(parameters_before, streamed.model.parameters(), strict=True):
        assert after is before


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({}, "its layers take learned values"),
        ({"hidden_size_per_layer_input": 0}, "a layer does not simply take the output of the one before it"),
    ],
    ids=["embeddings for each layer", "shared keys and values"],
)
def test_non_sequential_layers_are_refused(config: dict[str, Any], reason: str) -> None:
    with pytest.raises(NotStreamableError, match=f"Gemma4ForCausalLM cannot be streamed, since {reason}.* lean mode"):
        make_step("gemma4_text", "streamed", **config)


@given(
    micro_batches=st.integers(1, 40),
    layers=st.integers(1, 9),
    device_bytes=st.integers(0, 999),
    host_bytes=st.integers(0, 999),
)
def test_plan_has_the_fewest_streamed_passes_that_fit(
    micro_batches: int, layers: int, device_bytes: int, host_bytes: int
) -> None:
    """A plan says how many micro-batches share a passage, and how many layers' inputs wait in the host's memory."""
    input_bytes = 2

    def fitting_host_layers(passage_size: int) -> list[int]:
        """Try every number of layers on the host, and return those with which such a passage fits."""
        layer_bytes = input_bytes * passage_size
        return [
            host_layers
            for host_layers in range(layers + 1)
            if layer_bytes * (layers - host_layers + ACTIVE_HIDDEN_STATES) <= device_bytes
            and layer_bytes * host_layers <= host_bytes
        ]

    fitting_sizes = [size for size in range(1, micro_batches + 1) if fitting_host_layers(size)]
    fewest_passages = math.ceil(micro_batches / max(fitting_sizes, default=1))

    plan = plan_passages(micro_batches, layers, input_bytes, device_bytes, host_bytes)

    assert math.ceil(micro_batches / plan.micro_batches) == fewest_passages
    assert input_bytes * plan.micro_batches * plan.host_layers <= host_bytes
    if fitting_sizes:
        assert plan.host_layers == min(fitting_host_layers(plan.micro_batches))

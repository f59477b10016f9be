"""Experts compute in autocast's precision, and as transformers' do without autocast."""

import json
from typing import Any

import pytest
import torch

from peers.models.loss import routed_loss
from peers.models.model import build
from tests.unit.peers.models.architectures import TINY_CONFIGS
from tests.unit.peers.models.operations import OperationRecorder, loss_and_gradients, max_relative_error

TOKENS_BL = torch.randint(256, (2, 33), generator=torch.Generator().manual_seed(0))


def model_of(kind: str, **changes: Any) -> Any:
    """Every token goes to all experts, so that rounding cannot change the choice."""
    return build(json.dumps(TINY_CONFIGS[kind] | {"model_type": kind, "num_experts_per_tok": 4} | changes))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("kind", ["mixtral", "qwen3_moe", "olmoe", "gpt_oss", "deepseek_v3"])
def test_experts_multiply_in_the_precision_of_autocast(kind: str, dtype: torch.dtype) -> None:
    model = model_of(kind)
    with OperationRecorder() as seen:
        ours = loss_and_gradients(routed_loss, model, TOKENS_BL, dtype, scale=1024)
    assert {dtype for name, _, dtype in seen.made if name == "_grouped_mm"} == {dtype}
    in_float32 = loss_and_gradients(routed_loss, model, TOKENS_BL)
    experts = [name for name in ours if ".experts." in name]
    assert max_relative_error(*({name: each[name] for name in experts} for each in (ours, in_float32))) < 0.05
    model.set_experts_implementation("grouped_mm")
    torch.testing.assert_close(in_float32, loss_and_gradients(routed_loss, model, TOKENS_BL), rtol=0, atol=0)


def test_experts_whose_size_the_kernel_refuses_in_16_bits_stay_in_float32() -> None:
    with OperationRecorder() as seen:
        loss_and_gradients(routed_loss, model_of("mixtral", intermediate_size=20), TOKENS_BL, torch.bfloat16)
    assert {dtype for name, _, dtype in seen.made if name == "_grouped_mm"} == {torch.float32}

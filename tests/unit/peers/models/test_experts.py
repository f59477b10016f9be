"""The experts of a mixture-of-experts model multiply in autocast's precision, and without it as transformers' do."""

import json
from typing import Any

import pytest
import torch

from peers.models.loss import routed_loss
from peers.models.model import build
from tests.unit.peers.models.architectures import TINY_CONFIGS
from tests.unit.peers.models.operations import OperationRecorder, loss_and_gradients, max_relative_error

TOKENS_BL = torch.randint(256, (2, 33), generator=torch.Generator().manual_seed(0))


def build_model(model_type: str, **changes: Any) -> Any:
    """Build a model that sends every token to all four experts, so that rounding cannot change the choice."""
    return build(json.dumps(TINY_CONFIGS[model_type] | {"model_type": model_type, "num_experts_per_tok": 4} | changes))


def expert_product_dtypes(recorder: OperationRecorder) -> set[torch.dtype]:
    return {result.dtype for result in recorder.results if result.operation == "_grouped_mm"}


def only_experts(gradients: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return {name: gradient for name, gradient in gradients.items() if ".experts." in name}


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("model_type", ["mixtral", "qwen3_moe", "olmoe", "gpt_oss", "deepseek_v3"])
def test_experts_multiply_in_the_precision_of_autocast(model_type: str, dtype: torch.dtype) -> None:
    model = build_model(model_type)

    with OperationRecorder() as recorder:
        with_autocast = loss_and_gradients(routed_loss, model, TOKENS_BL, dtype, scale=1024)
    in_float32 = loss_and_gradients(routed_loss, model, TOKENS_BL)
    model.set_experts_implementation("grouped_mm")
    by_transformers = loss_and_gradients(routed_loss, model, TOKENS_BL)

    assert expert_product_dtypes(recorder) == {dtype}
    assert max_relative_error(only_experts(with_autocast), only_experts(in_float32)) < 0.05
    torch.testing.assert_close(in_float32, by_transformers, rtol=0, atol=0)


def test_experts_whose_size_the_kernel_refuses_in_16_bits_stay_in_float32() -> None:
    # The kernel needs rows of a multiple of 16 bytes, which 20 elements make only in float32.
    model = build_model("mixtral", intermediate_size=20)

    with OperationRecorder() as recorder:
        loss_and_gradients(routed_loss, model, TOKENS_BL, torch.bfloat16)

    assert expert_product_dtypes(recorder) == {torch.float32}

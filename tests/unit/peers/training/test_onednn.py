"""Tests that linear layers give the same losses and gradients with oneDNN, whether or not it is faster here."""

import json
from typing import Any

import pytest
import torch
from torch import Tensor

from peers.machine.accelerator import cpu
from peers.models.loss import causal_loss
from peers.training import onednn
from peers.training.step import InnerStep, model_for
from swarm.charter.manifest import Training

pytestmark = pytest.mark.skipif(not torch.backends.mkldnn.is_available(), reason="this torch has no oneDNN")

SHAPE = {"vocab_size": 256, "hidden_size": 128, "num_hidden_layers": 1, "num_attention_heads": 4}
GPT2 = SHAPE | {"model_type": "gpt2", "attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0}
LLAMA = SHAPE | {"model_type": "llama", "intermediate_size": 160}
TRAINING = Training(batch_size=3, sequence_length=7)
TOKENS_BL = torch.randint(256, (3, 8), generator=torch.Generator().manual_seed(0))


@pytest.fixture
def products(monkeypatch: pytest.MonkeyPatch) -> list[Tensor]:
    """Let oneDNN win its trial, and collect the results of its products."""
    results: list[Tensor] = []
    linear = onednn._linear

    def recording_linear(*operands: Any) -> Tensor:
        results.append(linear(*operands))
        return results[-1]

    monkeypatch.setattr(onednn, "is_onednn_faster", lambda: True)
    monkeypatch.setattr(onednn, "_linear", recording_linear)
    return results


@pytest.mark.parametrize(
    ("config", "is_checkpointing", "layers"),
    [
        pytest.param(GPT2, False, 5, id="transposed weights with biases"),
        pytest.param(LLAMA, False, 8, id="linear layers"),
        pytest.param(LLAMA, True, 0, id="activation checkpointing"),
    ],
)
def test_step_has_the_gradients_of_plain_torch(
    products: list[Tensor], config: dict[str, Any], is_checkpointing: bool, layers: int
) -> None:
    model = model_for(json.dumps(config))
    step = InnerStep(model, TRAINING, cpu())
    step.accumulator.setting = (TRAINING.batch_size, is_checkpointing)

    loss = step.accumulator.backward(TOKENS_BL)
    expected = causal_loss(model, TOKENS_BL)

    assert len(products) == 3 * layers  # none of them is from the plain call
    torch.testing.assert_close(loss, expected)
    parameters = list(model.parameters())
    torch.testing.assert_close([each.grad for each in parameters], list(torch.autograd.grad(expected, parameters)))


@pytest.mark.parametrize(("tokens", "expected_products"), [(0, 0), (1, 2), (5, 2)])
def test_a_layer_may_get_any_slice_and_its_outputs_may_change_in_place(
    products: list[Tensor], tokens: int, expected_products: int
) -> None:
    layer = torch.nn.Linear(128, 130)
    loss = onednn.with_faster_linears(layer, lambda model, inputs: model(inputs).relu_().sum())
    inputs = torch.randn(1, tokens, 256)[..., ::2]

    gradient = torch.autograd.grad(loss(layer, inputs), layer.weight)

    assert len(products) == expected_products
    torch.testing.assert_close(gradient, torch.autograd.grad(layer(inputs).relu().sum(), layer.weight))


def test_trial_is_lost_if_torch_lacks_the_operator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.ops, "mkldnn", object())

    assert not onednn.is_onednn_faster.__wrapped__()

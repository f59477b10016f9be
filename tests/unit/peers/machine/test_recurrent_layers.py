"""The predicted activations of recurrent layers are close to what autograd keeps."""

import json
from typing import Any

import pytest
import torch

from peers.machine.decoder_shape import shape_of
from peers.machine.recurrent_layers import recurrent_layers
from peers.machine.step_memory import on_cpu_bytes, uncheckpointed_extra_bytes
from peers.models.model import build
from swarm.charter.model import Model

LENGTH = 256
SIZES = {"hidden_size": 128, "intermediate_size": 384, "num_attention_heads": 2, "num_key_value_heads": 2}
CONFIGS: dict[str, dict[str, Any]] = {
    "granitemoehybrid": {"shared_intermediate_size": 384, "num_local_experts": 0, "num_experts_per_tok": 0}
    | {"mamba_n_heads": 8, "mamba_d_head": 32, "mamba_d_state": 128, "layer_types": ["mamba"] * 2},
    "mamba2": {"num_heads": 4, "head_dim": 64, "n_groups": 1, "chunk_size": 128},
    "qwen3_5_text": {"linear_num_key_heads": 2, "linear_num_value_heads": 4, "layer_types": ["linear_attention"] * 2},
    "mamba": {"intermediate_size": 256},
}


def saved_bytes(model: Any, *, in_bf16: bool) -> int:
    """Returns the memory that a forward pass keeps for the backward pass, besides the parameters."""
    storages: dict[int, int] = {}
    alive: list[torch.Tensor] = []  # so that no address is used twice

    def keep(tensor: torch.Tensor) -> None:
        alive.append(tensor)
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()

    with torch.autocast("cpu", torch.bfloat16, in_bf16), torch.autograd.graph.saved_tensors_hooks(keep, lambda _: None):
        model.train()(input_ids=torch.zeros(1, LENGTH, dtype=torch.long), use_cache=False)
    for parameter in model.parameters():
        storages.pop(parameter.untyped_storage().data_ptr(), None)
    return sum(storages.values())


@pytest.mark.parametrize("kind", CONFIGS)
def test_predictions_are_close_to_what_autograd_keeps(kind: str) -> None:
    config_json = json.dumps(SIZES | CONFIGS[kind] | {"model_type": kind, "num_hidden_layers": 2, "vocab_size": 256})
    model = build(config_json)
    parameters = sum(each.numel() for each in model.parameters())
    shape = shape_of(Model(config_json=config_json, parameters=parameters, schema_digest="", state_digest=""))
    in_bf16 = (
        2 * uncheckpointed_extra_bytes(shape, LENGTH) / saved_bytes(model, in_bf16=True)
    )  # it counts all layers but one
    in_float32 = on_cpu_bytes(shape, LENGTH) / saved_bytes(model, in_bf16=False)
    assert (in_bf16, in_float32) == pytest.approx((1, 1), abs=0.25)


@pytest.mark.parametrize(
    ("config", "count"),
    [
        ({"model_type": "granitemoehybrid", "layer_types": ["mamba"] * 7 + ["attention"]}, 7),
        ({"model_type": "nemotron_h", "hybrid_override_pattern": "M-M-M*-M"}, 4),
        ({"model_type": "bamba", "attn_layer_indices": [2, 5]}, 6),
        ({"model_type": "qwen3_next", "linear_num_value_heads": 32, "full_attention_interval": 4}, 6),
        ({"model_type": "jamba", "attn_layer_period": 0}, 7),
        ({"model_type": "falcon_h1", "mamba_d_head": "auto"}, 8),
        ({"model_type": "gemma3_text", "layer_types": ["sliding_attention", "full_attention"] * 4}, 0),
        ({"model_type": "llama"}, 0),
    ],
)
def test_recurrent_layers_are_counted(config: dict[str, Any], count: int) -> None:
    found = recurrent_layers(config, layers=8, width=1024)
    assert found.count == count
    assert (found.token_bytes(2) > 0) == (count > 0)

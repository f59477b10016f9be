"""Predicting the memory for the activations of recurrent layers, such as Mamba's, from a model's config."""

import json
from typing import Any

import pytest
import torch

from peers.machine.decoder_shape import shape_of
from peers.machine.recurrent_layers import recurrent_layers
from peers.machine.step_memory import on_cpu_bytes, uncheckpointed_extra_bytes
from peers.models.model import build
from swarm.charter.model import Model

SEQUENCE_LENGTH = 256
LAYERS = 2
COMMON_CONFIG = {
    "hidden_size": 128,
    "intermediate_size": 384,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "num_hidden_layers": LAYERS,
    "vocab_size": 256,
}
RECURRENT_CONFIGS: dict[str, dict[str, Any]] = {
    "granitemoehybrid": {
        "shared_intermediate_size": 384,
        "num_local_experts": 0,
        "num_experts_per_tok": 0,
        "mamba_n_heads": 8,
        "mamba_d_head": 32,
        "mamba_d_state": 128,
        "layer_types": ["mamba"] * LAYERS,
    },
    "mamba2": {"num_heads": 4, "head_dim": 64, "n_groups": 1, "chunk_size": 128},
    "qwen3_5_text": {
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 4,
        "layer_types": ["linear_attention"] * LAYERS,
    },
    "mamba": {"intermediate_size": 256},
}


def measure_saved_bytes(model: Any, *, in_bf16: bool) -> int:
    """Return the memory that a forward pass keeps for the backward pass, besides the parameters."""
    bytes_by_address: dict[int, int] = {}
    saved_tensors: list[torch.Tensor] = []  # kept alive, so that no address is used twice

    def save(tensor: torch.Tensor) -> None:
        saved_tensors.append(tensor)
        storage = tensor.untyped_storage()
        bytes_by_address[storage.data_ptr()] = storage.nbytes()

    with (
        torch.autocast("cpu", torch.bfloat16, enabled=in_bf16),
        torch.autograd.graph.saved_tensors_hooks(save, lambda _: None),
    ):
        model.train()(input_ids=torch.zeros(1, SEQUENCE_LENGTH, dtype=torch.long), use_cache=False)
    for parameter in model.parameters():
        bytes_by_address.pop(parameter.untyped_storage().data_ptr(), None)
    return sum(bytes_by_address.values())


@pytest.mark.parametrize("model_type", RECURRENT_CONFIGS)
def test_predictions_are_close_to_what_autograd_keeps(model_type: str) -> None:
    config_json = json.dumps(COMMON_CONFIG | RECURRENT_CONFIGS[model_type] | {"model_type": model_type})
    model = build(config_json)
    parameters = sum(parameter.numel() for parameter in model.parameters())
    shape = shape_of(Model(config_json=config_json, parameters=parameters, schema_digest="", state_digest=""))

    # The extra memory without checkpointing is that of all layers but one, which here is one of two.
    predicted_bf16_bytes = LAYERS * uncheckpointed_extra_bytes(shape, SEQUENCE_LENGTH, "bf16")
    predicted_float32_bytes = on_cpu_bytes(shape, SEQUENCE_LENGTH)

    assert predicted_bf16_bytes == pytest.approx(measure_saved_bytes(model, in_bf16=True), rel=0.25)
    assert predicted_float32_bytes == pytest.approx(measure_saved_bytes(model, in_bf16=False), rel=0.25)


@pytest.mark.parametrize(
    ("config", "expected_count"),
    [
        ({"model_type": "granitemoehybrid", "layer_types": ["mamba"] * 7 + ["attention"]}, 7),
        ({"model_type": "nemotron_h", "hybrid_override_pattern": "M-M-M*-M"}, 4),  # each M is a Mamba layer
        ({"model_type": "bamba", "attn_layer_indices": [2, 5]}, 6),
        ({"model_type": "qwen3_next", "linear_num_value_heads": 32, "full_attention_interval": 4}, 6),
        ({"model_type": "jamba", "attn_layer_period": 0}, 7),  # an invalid period is read as the default of 8
        ({"model_type": "falcon_h1", "mamba_d_head": "auto"}, 8),  # every layer has both kinds
        ({"model_type": "gemma3_text", "layer_types": ["sliding_attention", "full_attention"] * 4}, 0),
        ({"model_type": "llama"}, 0),
    ],
)
def test_recurrent_layers_among_eight_are_counted(config: dict[str, Any], expected_count: int) -> None:
    recurrent = recurrent_layers(config, layers=8, width=1024)

    assert recurrent.count == expected_count
    assert (recurrent.token_bytes(matmul_element_bytes=2) > 0) == (expected_count > 0)

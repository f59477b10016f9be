"""Predicts the extra activations of a model's recurrent layers: Mamba, Mamba 2 and gated DeltaNet.

A recurrent layer's *scan* is the loop that carries its state from token to token. Without packages such as `mamba-ssm`,
transformers computes scans in plain torch, which keeps several times as much for the backward pass as attention does.
With such a package, the predictions here are too high. `step_memory.py` adds them to an ordinary layer's activations.

Each formula counts the values that transformers' scan saves for one token. Every term is the size of a kind of tensor,
and its coefficient is roughly the number of saved tensors of that kind. This module does not import torch.
"""

from dataclasses import dataclass
from typing import Any

Config = dict[str, Any]

_RECURRENT_TYPES = ("mamba", "linear_attention", "hybrid")
_MAMBA_1 = ("mamba", "falcon_mamba", "jamba")
_MAMBA_2 = ("mamba2", "granitemoehybrid", "bamba", "falcon_h1", "nemotron_h", "zamba2")
_DELTA_CHUNK = 64
"""Tokens that the gated delta rule handles together. No config sets it."""


@dataclass(frozen=True)
class RecurrentLayers:
    """A model's recurrent layers, with the values that each one's scan keeps for a token."""

    count: int = 0
    float32_values: int = 0
    matmul_values: int = 0
    """The values that are operands of matrix products, and so have the precision in which the model computes."""

    def token_bytes(self, matmul_element_bytes: int) -> int:
        """Return the memory of one layer's scan for one token, if each of `matmul_values` takes `matmul_element_bytes`."""
        return 4 * self.float32_values + matmul_element_bytes * self.matmul_values


def recurrent_layers(config: Config, layers: int, width: int) -> RecurrentLayers:
    """Describe the recurrent layers of a model. Its config may come from a stranger, and may leave out defaults."""
    count = _count(config, layers)
    if count == 0:
        return RecurrentLayers()
    inner_width = width * _size(config, "mamba_expand", "expand", default=2)
    if config.get("model_type") in _MAMBA_1:
        state = _size(config, "mamba_d_state", "state_size", default=16)
        # A token's state has `state` values for each channel. The scan keeps about 3.5 tensors with all tokens' states.
        states = inner_width * state
        return RecurrentLayers(count, float32_values=7 * states // 2)
    if config.get("model_type") in _MAMBA_2:
        return _mamba2(config, count, inner_width)
    return _gated_delta_net(config, count)


def _count(config: Config, layers: int) -> int:
    """Return the number of recurrent layers. Older configs state their pattern in other ways than `layer_types`."""
    for key in ("layer_types", "layers_block_type"):
        layer_types = config.get(key)
        if isinstance(layer_types, list):
            return sum(1 for layer_type in layer_types if layer_type in _RECURRENT_TYPES)
    match config.get("model_type"):
        case "mamba" | "falcon_mamba" | "mamba2" | "falcon_h1" | "granitemoehybrid" | "zamba2":
            return layers
        case "nemotron_h":
            return str(config.get("hybrid_override_pattern")).count("M")
        case "bamba":
            with_attention = config.get("attn_layer_indices")
            return max(0, layers - len(with_attention)) if isinstance(with_attention, list) else layers
        case "jamba":
            return layers - layers // _size(config, "attn_layer_period", default=8)
        case _ if "linear_num_value_heads" in config:
            return layers - layers // _size(config, "full_attention_interval", default=4)
        case _:
            return 0


def _mamba2(config: Config, count: int, inner_width: int) -> RecurrentLayers:
    heads = _size(config, "mamba_n_heads", "mamba_num_heads", "n_mamba_heads", "num_heads", default=128)
    inner_width = _size(config, "mamba_d_ssm", default=inner_width)
    head_width = _size(config, "mamba_d_head", "mamba_head_dim", default=inner_width // heads)
    state = _size(config, "mamba_d_state", "ssm_state_size", "state_size", default=128)
    chunk = _size(config, "mamba_chunk_size", "chunk_size", default=256)
    # The scan works on chunks of tokens. For one token and one head, the terms are:
    #   chunk                        a row of a [chunk, chunk] matrix that relates the tokens of a chunk to each other
    #   state                        the head's own copy of a projection into or out of the state (Mamba's B and C)
    #   head_width                   a vector of the head's inputs or outputs
    #   head_width * state // chunk  the token's share of a state, which is kept once for each chunk
    float32_values = chunk + state + 6 * head_width
    matmul_values = 2 * chunk + 4 * state + 4 * head_width + 2 * head_width * state // chunk
    return RecurrentLayers(count, heads * float32_values, heads * matmul_values)


def _gated_delta_net(config: Config, count: int) -> RecurrentLayers:
    heads = _size(config, "linear_num_value_heads", "linear_num_heads", default=32)
    key_width = _size(config, "linear_key_head_dim", "linear_head_dim", default=128)
    value_width = _size(config, "linear_value_head_dim", "linear_head_dim", default=128)
    # For one token and one head, the terms are a row of a [chunk, chunk] matrix, a vector of the size of a key, one of
    # the size of a value, and the token's share of the [key, value] state, which is kept once for each chunk.
    state = key_width * value_width // _DELTA_CHUNK
    float32_values = 2 * _DELTA_CHUNK + 6 * key_width + 5 * value_width + state
    matmul_values = 3 * _DELTA_CHUNK + 6 * key_width + 3 * value_width + state
    return RecurrentLayers(count, heads * float32_values, heads * matmul_values)


def _size(config: Config, *names: str, default: int) -> int:
    """Return the first of these fields that is a positive integer."""
    for name in names:
        value = config.get(name)
        if isinstance(value, int) and value > 0:
            return value
    return default

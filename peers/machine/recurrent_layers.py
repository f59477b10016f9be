"""Predicts the extra activations of a model's recurrent layers: Mamba, Mamba 2 and gated DeltaNet.

A recurrent layer's *scan* is the loop that carries its state from token to token. Without packages such as `mamba-ssm`,
transformers computes scans in plain torch, which keeps several times as much for the backward pass as attention does.
With such a package, the predictions here are too high. `step_memory.py` adds them to an ordinary layer's activations.

Each formula counts the values that transformers' scan saves for one token, as a sum of terms of the form
`number of saved tensors * values of such a tensor for one token`. The numbers of tensors are approximate, and depend
on transformers' code. Some scans work on *chunks* of consecutive tokens, and keep the state only once for each chunk.
"""

from dataclasses import dataclass
from typing import Any

Config = dict[str, Any]

_RECURRENT_TYPES = ("mamba", "linear_attention", "hybrid")
_MAMBA_1 = ("mamba", "falcon_mamba", "jamba")
_MAMBA_2 = ("mamba2", "granitemoehybrid", "bamba", "falcon_h1", "nemotron_h", "zamba2")
_FLOAT32_BYTES = 4
_DELTA_CHUNK = 64
"""Tokens that the gated delta rule handles together. No config sets it."""


@dataclass(frozen=True)
class RecurrentLayers:
    """A model's recurrent layers, with the values that each one's scan keeps for a token."""

    count: int = 0
    """The number of such layers."""
    float32_values: int = 0
    """The values that are always float32."""
    matmul_values: int = 0
    """The values that are operands of matrix products, and so have the precision in which the model computes."""

    def token_bytes(self, matmul_element_bytes: int) -> int:
        """Return the memory of one layer's scan for one token, given the size of one of its `matmul_values`."""
        return _FLOAT32_BYTES * self.float32_values + matmul_element_bytes * self.matmul_values


def recurrent_layers(config: Config, layers: int, width: int) -> RecurrentLayers:
    """Describe the recurrent layers of a model. Its config may come from a stranger, and may leave out defaults."""
    count = _count(config, layers)
    if count == 0:
        return RecurrentLayers()
    inner_width = width * _size(config, "mamba_expand", "expand", default=2)
    if config.get("model_type") in _MAMBA_1:
        return _mamba1(config, count, inner_width)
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
        case "jamba":  # every few layers, one has attention instead
            return layers - layers // _size(config, "attn_layer_period", default=8)
        case _ if "linear_num_value_heads" in config:
            return layers - layers // _size(config, "full_attention_interval", default=4)
        case _:
            return 0


def _mamba1(config: Config, count: int, inner_width: int) -> RecurrentLayers:
    """Describe Mamba layers, whose scan keeps the full state of every token."""
    state_values = inner_width * _size(config, "mamba_d_state", "state_size", default=16)
    # It saves about three and a half tensors of that size.
    return RecurrentLayers(count, float32_values=3 * state_values + state_values // 2)


def _mamba2(config: Config, count: int, inner_width: int) -> RecurrentLayers:
    """Describe Mamba 2 layers, whose scan works on chunks, separately for each head."""
    heads = _size(config, "mamba_n_heads", "mamba_num_heads", "n_mamba_heads", "num_heads", default=128)
    inner_width = _size(config, "mamba_d_ssm", default=inner_width)
    head_width = _size(config, "mamba_d_head", "mamba_head_dim", default=inner_width // heads)
    state_width = _size(config, "mamba_d_state", "ssm_state_size", "state_size", default=128)
    chunk_tokens = _size(config, "mamba_chunk_size", "chunk_size", default=256)

    # All figures are for one token and one head.
    float32_values = (
        chunk_tokens  # a row of a [chunk, chunk] matrix, which relates the tokens of a chunk to each other
        + state_width  # a projection into or out of the state (Mamba's B or C)
        + 6 * head_width  # the head's inputs and outputs
    )
    matmul_values = (
        2 * chunk_tokens  # rows of [chunk, chunk] matrices
        + 4 * state_width  # projections
        + 4 * head_width  # inputs and outputs
        + 2 * head_width * state_width // chunk_tokens  # the token's share of its chunk's states
    )
    return RecurrentLayers(count, float32_values=heads * float32_values, matmul_values=heads * matmul_values)


def _gated_delta_net(config: Config, count: int) -> RecurrentLayers:
    """Describe gated DeltaNet layers, whose scan works on chunks and has a [key, value] state for each head."""
    heads = _size(config, "linear_num_value_heads", "linear_num_heads", default=32)
    key_width = _size(config, "linear_key_head_dim", "linear_head_dim", default=128)
    value_width = _size(config, "linear_value_head_dim", "linear_head_dim", default=128)

    # All figures are for one token and one head.
    state_share = key_width * value_width // _DELTA_CHUNK  # the token's share of its chunk's state
    float32_values = (
        2 * _DELTA_CHUNK  # rows of [chunk, chunk] matrices, which relate the tokens of a chunk to each other
        + 6 * key_width  # vectors of the size of a key or a query
        + 5 * value_width  # vectors of the size of a value
        + state_share
    )
    matmul_values = 3 * _DELTA_CHUNK + 6 * key_width + 3 * value_width + state_share  # the same kinds of tensors
    return RecurrentLayers(count, float32_values=heads * float32_values, matmul_values=heads * matmul_values)


def _size(config: Config, *names: str, default: int) -> int:
    """Return the first of these fields that is a positive integer."""
    for name in names:
        value = config.get(name)
        if isinstance(value, int) and value > 0:
            return value
    return default

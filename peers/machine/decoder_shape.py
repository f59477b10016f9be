"""Reads the sizes of a decoder model from its `transformers` config, without importing torch.

The memory predictions in this package are computed from these sizes. The *head* is the output layer that computes
logits, and a model's *width* is the size of a token's hidden state.
"""

import json
from dataclasses import dataclass, field
from typing import Any, cast

from peers.machine.recurrent_layers import RecurrentLayers, recurrent_layers
from swarm.charter.model import Model, text_config

# For each token, a layer of today's decoder models keeps about this many vectors of the model's width, and of the
# feed-forward width, from the forward pass for the backward pass.
_KEPT_WIDTHS = 10
_KEPT_INNER_WIDTHS = 4
_DEFAULT_EXPANSION = 4
"""The feed-forward width as a multiple of the model's width, if the config does not state it."""

_CONFIG_KEYS = {
    "width": ("hidden_size", "n_embd", "d_model", "dim"),
    "inner_width": ("intermediate_size", "n_inner", "ffn_dim", "d_ff"),
    "layers": ("num_hidden_layers", "n_layer", "n_layers", "num_layers"),
    "heads": ("num_attention_heads", "n_head", "n_heads"),
    "vocabulary": ("vocab_size",),
    "experts": ("num_local_experts", "num_experts", "n_routed_experts"),
    "expert_width": ("moe_intermediate_size", "intermediate_size"),
    "dense_layers": ("first_k_dense_replace",),
}
"""For each size in `DecoderShape`, the keys under which the configs of transformers may state it."""
_EXTRA_INPUT_KEYS = ("hidden_size_per_layer_input", "num_kv_shared_layers")
"""Keys that give a layer inputs besides the hidden states. `peers.training.streamed.parts` detects any others."""


@dataclass(frozen=True, kw_only=True)
class DecoderShape:
    """The sizes of a decoder model. Those that its config does not state are 0."""

    parameters: int = 0
    width: int = 0
    inner_width: int = 0
    """The width of a layer's feed-forward network."""
    layers: int = 0
    heads: int = 0
    vocabulary: int = 0
    experts: int = 0
    """In a mixture of experts, their number in each layer after the first `dense_layers`."""
    expert_width: int = 0
    dense_layers: int = 0
    is_tied: bool = True
    """Whether the output head shares its weights with the embedding."""
    is_streamable: bool = True
    """Whether each layer takes only the hidden states of the one before, so that layers can run one by one."""
    recurrent: RecurrentLayers = field(default_factory=RecurrentLayers)

    @property
    def embedding_parameters(self) -> int:
        """The number of parameters in the embedding, and likewise in the head."""
        return self.vocabulary * self.width

    @property
    def non_layer_parameters(self) -> int:
        """The number of parameters in the embedding and the head together."""
        return min(self.parameters, self.embedding_parameters * (1 if self.is_tied else 2))

    @property
    def expert_parameters(self) -> int:
        """The number of parameters in all experts, each of which has three matrices."""
        expert_layers = max(0, self.layers - self.dense_layers)
        parameters = 3 * self.width * self.expert_width * self.experts * expert_layers
        return min(parameters, self.parameters - self.non_layer_parameters)

    @property
    def largest_tensor_elements(self) -> int:
        """The size of the largest parameter tensor. transformers stacks two matrices of all of a layer's experts."""
        return self.width * max(self.vocabulary, self.inner_width, 2 * self.expert_width * self.experts)

    @property
    def layer_parameters(self) -> int:
        """The average number of parameters in a layer."""
        return (self.parameters - self.non_layer_parameters) // max(1, self.layers)

    @property
    def layer_activations(self) -> int:
        """The number of floats per token that a layer keeps between the forward and the backward pass."""
        return _KEPT_WIDTHS * self.width + _KEPT_INNER_WIDTHS * self.inner_width

    @property
    def layer_float32_activations(self) -> int:
        """The further floats per token that a layer keeps in float32 when it computes in half precision."""
        return 2 * self.width + self.inner_width


def shape_of(model: Model) -> DecoderShape:
    """Read a model's sizes from the config in its charter, which may be missing or malformed."""
    try:
        full_config = cast(object, json.loads(model.config_json or "null"))
    except json.JSONDecodeError:
        return DecoderShape()
    if not isinstance(full_config, dict):
        return DecoderShape()

    config = text_config(cast(dict[str, Any], full_config))
    sizes = {name: _first_integer(config, keys) for name, keys in _CONFIG_KEYS.items()}
    layer_types = config.get("layers_block_type")
    if not sizes["layers"] and isinstance(layer_types, list):  # Nemotron H
        sizes["layers"] = len(layer_types)
    if not sizes["width"] or not sizes["layers"]:
        return DecoderShape(parameters=model.adapter.frozen_parameters)
    if not sizes["inner_width"]:
        sizes["inner_width"] = _DEFAULT_EXPANSION * sizes["width"]

    return DecoderShape(
        parameters=model.all_parameters,
        is_tied=config.get("tie_word_embeddings") is not False,
        is_streamable=not any(config.get(key) for key in _EXTRA_INPUT_KEYS),
        recurrent=recurrent_layers(config, sizes["layers"], sizes["width"]),
        **sizes,
    )


def _first_integer(config: dict[str, Any], keys: tuple[str, ...]) -> int:
    for key in keys:
        if isinstance(config.get(key), int):
            return config[key]
    return 0

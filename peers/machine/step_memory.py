"""Predicts the temporary memory of an inner step, which comes on top of weights, gradients and optimizer state.

An inner step is one ordinary optimizer step. Its memory depends on how the trainer holds the model, and
`trainer_memory.py` calls the function for each case:

    on_cpu_bytes          float32 weights on a CPU, with all activations kept
    min_whole_bytes       float32 weights, all on one accelerator
    min_sharded_bytes     float32 weights, divided among several accelerators (*ranks*) by FSDP
    min_lean_bytes        *lean* mode, with bf16 weights and gradients
    min_streamed_bytes    *streamed* mode, in which the model stays in host memory and its layers visit the device
    adapter_passes_bytes  an *adapter run*, which trains LoRA matrices on top of frozen weights

The `min_` functions describe the smallest possible step: one sequence of `length` tokens, with activation
checkpointing. The *passes* are the forward and the backward pass. The *head* is the output layer that computes logits.

The counts describe today's decoder models, and come from the model's config alone, so that torch is not imported.
`tests/lab/sizes` compares those for accelerators with torch's memory tracker. `tests/lab/adapter_memory` does so for an
adapter run's frozen weights and passes, also with real processes.
"""

import json
from dataclasses import dataclass, field
from typing import Any, cast

from peers.machine.accelerator import FrozenFormat, Precision
from peers.machine.recurrent_layers import RecurrentLayers, recurrent_layers
from swarm.charter.model import Model, text_config

FLOAT_BYTES = 4
HALF_BYTES = 2
"""The size of bf16 and fp16, in which accelerators compute."""
# For each token, the forward pass saves these activations for the backward pass: in every layer, 10 vectors of the
# model's width and 4 of the feed-forward width, and after the last layer, 3 vectors of the vocabulary's size.
_KEPT_WIDTHS = 10
_KEPT_INNER_WIDTHS = 4
_KEPT_LOGITS = 3
_LOSS_PIECE_ENTRIES = 4096
"""`peers.models.loss` computes the logits in pieces of this many vocabulary entries. A logit there takes two floats."""
_STREAMED_HIDDEN_COPIES = 3
"""Streamed mode holds this many tensors of hidden states or their gradients, besides the layers' saved inputs."""
MUON_STACK_ELEMENTS = 2**21
"""The Muon optimizer stacks small matrices up to this many elements, and steps them together. Larger ones go alone."""
_MUON_COPIES = 6
"""The number of float32 copies of one stack that suffice for its step."""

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
NF4_BLOCK = 64
"""The number of weights that share one float32 scale in NF4, a 4-bit format for frozen weights."""
# The code that loads and multiplies frozen weights imports the next two limits.
MOVE_PIECE_ELEMENTS = 2**21
"""The number of weights that are moved from the files to a device in one piece."""
CONVERSION_PIECE_ELEMENTS = 2**26
"""The number of 16-bit weights that a matrix product converts in one piece."""
_NF4_BYTES = 0.5 + FLOAT_BYTES / NF4_BLOCK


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
    """Whether each layer takes only the hidden states of the one before, which streaming needs."""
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
        sizes["inner_width"] = 4 * sizes["width"]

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


def on_cpu_bytes(shape: DecoderShape, tokens: int) -> int:
    """Return the memory of a float32 pass that keeps all activations and logits."""
    floats_per_token = shape.layers * shape.layer_activations + _KEPT_LOGITS * shape.vocabulary
    scan_bytes = shape.recurrent.count * _scan_bytes(shape, tokens, FLOAT_BYTES)
    return FLOAT_BYTES * tokens * floats_per_token + scan_bytes


def min_unsharded_bytes(shape: DecoderShape, length: int) -> int:
    """Return the memory for one sequence on a device that has the whole model in float32.

    This assumes activation checkpointing, and a loss that is computed in pieces.
    """
    # The layer that is being recomputed has its activations, and half-precision copies of its weights and gradients.
    activation_bytes = HALF_BYTES * (length * shape.layer_activations + 2 * shape.layer_parameters)
    layer_bytes = activation_bytes + _scan_bytes(shape, length, HALF_BYTES)
    return _backward_peak_bytes(shape, length, FLOAT_BYTES, layer_bytes)


def uncheckpointed_extra_bytes(shape: DecoderShape, length: int) -> int:
    """Return what one sequence needs on top of `min_unsharded_bytes` if activation checkpointing is turned off.

    Every layer then keeps its activations and a half-precision copy of its weights until the backward pass.
    """
    # Besides its half-precision activations, a layer keeps a few vectors per token in float32.
    token_bytes = HALF_BYTES * shape.layer_activations + FLOAT_BYTES * (2 * shape.width + shape.inner_width)
    layer_bytes = length * token_bytes + HALF_BYTES * shape.layer_parameters
    # One layer's activations are needed even with checkpointing.
    scan_bytes = max(0, shape.recurrent.count - 1) * _scan_bytes(shape, length, HALF_BYTES)
    return max(0, shape.layers - 1) * layer_bytes + scan_bytes


def min_sharded_bytes(shape: DecoderShape, length: int, ranks: int) -> int:
    """Return the memory for one sequence on one rank under FSDP.

    FSDP all-gathers each layer's weights in half precision, and reduce-scatters its gradient in float32.
    """
    input_bytes = HALF_BYTES * length * shape.layers * shape.width
    gathered_parameter_bytes = 2 * HALF_BYTES  # a weight and its gradient

    # For each parameter of a layer, the device holds the current layer's weight and gradient, the next layer's weight
    # in half precision, and the previous layer's float32 gradient, which is on its way to the other ranks.
    weight_bytes = (gathered_parameter_bytes + HALF_BYTES + FLOAT_BYTES) * shape.layer_parameters
    activation_bytes = HALF_BYTES * length * shape.layer_activations + _scan_bytes(shape, length, HALF_BYTES)
    layer_or_loss_bytes = max(weight_bytes + activation_bytes, loss_piece_bytes(shape, length))
    during_passes = input_bytes + gathered_parameter_bytes * shape.embedding_parameters + layer_or_loss_bytes

    # The embedding's gradient is scattered last, while the weights of an untied head are still gathered.
    scattered_parameter_bytes = FLOAT_BYTES + FLOAT_BYTES / ranks  # the full gradient, and this rank's shard of it
    head_parameter_bytes = 0 if shape.is_tied else HALF_BYTES
    at_end = (gathered_parameter_bytes + scattered_parameter_bytes + head_parameter_bytes) * shape.embedding_parameters
    return round(max(during_passes, at_end))


def min_lean_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    """Return the memory for one sequence in lean mode, whose gradients are bf16."""
    return _backward_peak_bytes(shape, length, HALF_BYTES, _lean_layer_bytes(shape, length, precision))


def min_streamed_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    """Return everything that the device holds in streamed mode, for one sequence."""
    bytes_per_weight = 2 * HALF_BYTES + FLOAT_BYTES  # a weight, its gradient, and the sum of its gradients
    at_head = bytes_per_weight * shape.embedding_parameters + loss_piece_bytes(shape, length)

    # Three half-precision tensors of a layer's size are always on the device: the current layer's weights, the next
    # layer's, and a gradient on its way to the host. On top of them come either the passes with their new gradient, or
    # the float32 sum of gradients. These do not overlap, because activations are freed before gradients are summed.
    during_passes = HALF_BYTES * shape.layer_parameters + _lean_layer_bytes(shape, length, precision)
    during_sum = FLOAT_BYTES * shape.layer_parameters
    at_layer = 3 * HALF_BYTES * shape.layer_parameters + max(during_passes, during_sum)

    hidden_state_bytes = _STREAMED_HIDDEN_COPIES * FLOAT_BYTES * length * shape.width
    return _layer_inputs_bytes(shape, length) + hidden_state_bytes + max(at_head, at_layer)


def _backward_peak_bytes(shape: DecoderShape, length: int, gradient_bytes: int, layer_bytes: int) -> int:
    """Return the highest of a backward pass's three peaks: at the head, within a layer, and at the embedding.

    Each new gradient exists beside the sum of earlier micro-batches until it is added to that.

    Args:
        gradient_bytes: the size of one element of a gradient.
        layer_bytes: the memory for recomputing one layer.
    """
    input_bytes = _layer_inputs_bytes(shape, length)
    head_gradient_bytes = gradient_bytes * shape.embedding_parameters
    at_head = input_bytes + head_gradient_bytes + loss_piece_bytes(shape, length)
    at_layer = input_bytes + layer_bytes
    at_embedding = head_gradient_bytes
    if shape.is_tied:
        # The head's gradient waits for the embedding's through the whole pass, and their sum is a third tensor.
        at_layer += head_gradient_bytes
        at_embedding = 3 * head_gradient_bytes
    return max(at_head, at_layer, at_embedding)


def _layer_inputs_bytes(shape: DecoderShape, length: int) -> int:
    """Return the size of all layers' inputs, which activation checkpointing keeps."""
    return FLOAT_BYTES * length * shape.layers * shape.width


def _lean_layer_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    """Return the memory for computing one layer whose weights are stored in bf16."""
    matmul_element_bytes = FLOAT_BYTES if precision == "fp32" else HALF_BYTES
    values = length * shape.layer_activations
    if precision != "bf16":
        values += 2 * shape.layer_parameters  # converted copies of its weights and their gradients
    return matmul_element_bytes * values + _scan_bytes(shape, length, matmul_element_bytes)


def _scan_bytes(shape: DecoderShape, tokens: int, matmul_element_bytes: int) -> int:
    """Return what one recurrent layer keeps beyond an ordinary layer's activations, or 0 if the model has none.

    `matmul_element_bytes` is the size of one element in the precision of matrix products, which is 2 or 4.
    """
    return tokens * shape.recurrent.token_bytes(matmul_element_bytes)


def muon_bytes(largest: int, total: int) -> int:
    """Return the memory of Muon's step on matrices with `total` elements, of which the largest has `largest`."""
    return FLOAT_BYTES * _MUON_COPIES * max(largest, min(total, MUON_STACK_ELEMENTS))


def loss_piece_bytes(shape: DecoderShape, length: int) -> int:
    """Return the memory for one piece of the loss over `length` tokens."""
    return 2 * FLOAT_BYTES * length * min(shape.vocabulary, _LOSS_PIECE_ENTRIES)


def frozen_bytes(shape: DecoderShape, frozen_format: FrozenFormat) -> int:
    """Return the size of an adapter run's frozen weights. Embedding, head and experts have 16 bits in both formats."""
    quantised = 0
    if frozen_format == "nf4" and shape.layers:
        quantised = max(0, shape.parameters - shape.non_layer_parameters - shape.expert_parameters)
    return round(_NF4_BYTES * quantised + HALF_BYTES * (shape.parameters - quantised))


def adapter_passes_bytes(
    shape: DecoderShape, tokens: int, matmul_element_bytes: int, *, uses_checkpointing: bool
) -> int:
    """Return the memory of an adapter run's forward and backward pass, with the loss computed in pieces.

    Args:
        product_bytes: the size of one element in the precision of matrix products, which is 2 or 4.
        computes_twice: whether activation checkpointing is used.
    """
    layer_bytes = matmul_element_bytes * tokens * shape.layer_activations
    if (
        matmul_element_bytes < FLOAT_BYTES
    ):  # norms compute in float32, and peft casts the LoRA matrices' inputs to float32
        layer_bytes += FLOAT_BYTES * tokens * (2 * shape.width + shape.inner_width)
    scan_bytes = _scan_bytes(shape, tokens, matmul_element_bytes)

    if uses_checkpointing:
        saved_bytes = _layer_inputs_bytes(shape, tokens)
    else:
        saved_bytes = shape.layers * layer_bytes + shape.recurrent.count * scan_bytes

    # A frozen matrix is converted to the precision of the passes while it is used.
    largest_matrix = max(shape.width * shape.inner_width, shape.expert_parameters // max(1, shape.layers))
    current_layer_bytes = layer_bytes + scan_bytes + matmul_element_bytes * largest_matrix
    return saved_bytes + max(current_layer_bytes, loss_piece_bytes(shape, tokens))

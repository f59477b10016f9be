"""Predicts the memory of an inner step beside weights, gradients and optimizer state. Imports nothing slow.

The counts are for today's decoders. `tests/lab/sizes` compares those of accelerators with torch's memory tracker.
`tests/lab/adapter_memory` does so for an adapter run's frozen weights and passes, also with real processes.
"""

import json
from dataclasses import dataclass, field
from typing import Any, cast

from peers.machine.accelerator import FrozenFormat, Precision
from peers.machine.recurrent_layers import RecurrentLayers, recurrent_layers
from swarm.charter.model import Model, text_config

FLOAT_BYTES = 4
HALF_BYTES = 2
"""Of bf16 and fp16, in which accelerators compute."""
_KEPT_WIDTHS, _KEPT_INNER_WIDTHS, _KEPT_LOGITS = 10, 4, 3
"""Floats kept for each token: per layer, for its width and its inner layer's width; at the end, for each word."""
_PIECE_WORDS = 4096
"""The loss holds two floats for each token and each of so many words (peers.models.loss)."""
_CARRIED = 3
"""Copies of the hidden states, and of their gradient, that a streamed passage holds beside the layers' inputs."""
MUON_STACK_ELEMENTS = 2**21
"""Of the matrices that Muon steps together. A larger matrix goes alone, and keeps a device busy by itself."""
_MUON_COPIES = 6
"""Float32 copies of one stack that are enough for its step."""

_NAMES = {
    "width": ("hidden_size", "n_embd", "d_model", "dim"),
    "inner_width": ("intermediate_size", "n_inner", "ffn_dim", "d_ff"),
    "layers": ("num_hidden_layers", "n_layer", "n_layers", "num_layers"),
    "heads": ("num_attention_heads", "n_head", "n_heads"),
    "words": ("vocab_size",),
    "experts": ("num_local_experts", "num_experts", "n_routed_experts"),
    "expert_width": ("moe_intermediate_size", "intermediate_size"),
    "dense_layers": ("first_k_dense_replace",),
}
"""Their names in configs of transformers."""
_BESIDE_HIDDEN_STATES = ("hidden_size_per_layer_input", "num_kv_shared_layers")
"""Fields that give a layer further inputs. The trainer's trial finds any others (peers.training.streamed.parts)."""
NF4_BLOCK = 64
"""Weights with one scale."""
MOVED_AT_ONCE = 2**21
"""Weights that go from the files to a device in one piece."""
CONVERTED_AT_ONCE = 2**26
"""Weights of 16 bits that a product converts in one piece."""
_NF4_BYTES = 0.5 + FLOAT_BYTES / NF4_BLOCK


@dataclass(frozen=True, kw_only=True)
class DecoderShape:
    """The sizes of a decoder. They are 0 for a model whose config does not tell."""

    parameters: int = 0
    width: int = 0
    inner_width: int = 0
    layers: int = 0
    heads: int = 0
    words: int = 0
    experts: int = 0
    """Of each layer of a mixture, but for its first `dense_layers`."""
    expert_width: int = 0
    dense_layers: int = 0
    is_tied: bool = True
    """Whether the head is the embedding."""
    is_chain: bool = True
    """Whether each layer takes only the hidden states of the one before, as streaming needs."""
    recurrent: RecurrentLayers = field(default_factory=RecurrentLayers)

    @property
    def of_embedding(self) -> int:
        """Its parameters."""
        return self.words * self.width

    @property
    def outside_layers(self) -> int:
        """The parameters of embedding and head."""
        return min(self.parameters, self.of_embedding * (1 if self.is_tied else 2))

    @property
    def of_experts(self) -> int:
        """The parameters of all experts, each with three matrices."""
        stacked = 3 * self.width * self.expert_width * self.experts * max(0, self.layers - self.dense_layers)
        return min(stacked, self.parameters - self.outside_layers)

    @property
    def of_largest(self) -> int:
        """The elements of the largest parameter. transformers stacks two matrices of all a layer's experts in one."""
        return self.width * max(self.words, self.inner_width, 2 * self.expert_width * self.experts)

    @property
    def of_layer(self) -> int:
        return (self.parameters - self.outside_layers) // max(1, self.layers)

    @property
    def kept_by_layer(self) -> int:
        """Floats a token, between the forward and the backward pass."""
        return _KEPT_WIDTHS * self.width + _KEPT_INNER_WIDTHS * self.inner_width


def shape_of(model: Model) -> DecoderShape:
    try:
        config = cast(object, json.loads(model.config_json or "null"))
    except json.JSONDecodeError:
        return DecoderShape()
    if not isinstance(config, dict):
        return DecoderShape()
    fields = text_config(cast(dict[str, Any], config))
    found = {
        ours: next((fields[name] for name in names if isinstance(fields.get(name), int)), 0)
        for ours, names in _NAMES.items()
    }
    if not found["layers"] and isinstance(layer_types := fields.get("layers_block_type"), list):  # Nemotron H
        found["layers"] = len(layer_types)
    if not found["width"] or not found["layers"]:
        return DecoderShape(parameters=model.adapter.frozen_parameters)
    found["inner_width"] = found["inner_width"] or 4 * found["width"]
    is_tied, is_chain = fields.get("tie_word_embeddings") is not False, not any(map(fields.get, _BESIDE_HIDDEN_STATES))
    recurrent = recurrent_layers(fields, found["layers"], found["width"])
    return DecoderShape(
        parameters=model.all_parameters, is_tied=is_tied, is_chain=is_chain, recurrent=recurrent, **found
    )


def on_cpu_bytes(shape: DecoderShape, tokens: int) -> int:
    """For a float32 pass that keeps all activations and logits."""
    scans = shape.recurrent.count * _scan_bytes(shape, tokens, FLOAT_BYTES)
    return FLOAT_BYTES * tokens * (shape.layers * shape.kept_by_layer + _KEPT_LOGITS * shape.words) + scans


def min_whole_bytes(shape: DecoderShape, length: int) -> int:
    """For one sequence on a device with the whole model, with activation checkpointing and the loss in pieces.

    Each new gradient exists beside the sum of earlier micro-batches until it is added.
    """
    inputs = _inputs_bytes(shape, length)
    of_head = FLOAT_BYTES * shape.of_embedding
    # A tied head's gradient waits for the embedding's through the whole backward pass. Their sum is a third tensor.
    waiting, at_end = (of_head, 3 * of_head) if shape.is_tied else (0, of_head)
    in_layer = HALF_BYTES * (length * shape.kept_by_layer + 2 * shape.of_layer) + _scan_bytes(shape, length, HALF_BYTES)
    return max(inputs + of_head + loss_piece_bytes(shape, length), inputs + waiting + in_layer, at_end)


def kept_bytes(shape: DecoderShape, length: int) -> int:
    """The further memory of one sequence without checkpointing: activations, and weights in half precision."""
    of_token = HALF_BYTES * shape.kept_by_layer + FLOAT_BYTES * (2 * shape.width + shape.inner_width)
    scans = max(0, shape.recurrent.count - 1) * _scan_bytes(shape, length, HALF_BYTES)
    return max(0, shape.layers - 1) * (length * of_token + HALF_BYTES * shape.of_layer) + scans


def min_sharded_bytes(shape: DecoderShape, length: int, ranks: int) -> int:
    """The same for one rank under FSDP. It gathers weights in half precision, and scatters float32 gradients."""
    inputs = HALF_BYTES * length * shape.layers * shape.width
    gathered = 2 * HALF_BYTES  # a weight and its gradient
    # Beside a layer lie the next one, and the last one's float32 gradient on its way to the other ranks.
    in_layer = HALF_BYTES * length * shape.kept_by_layer + (gathered + HALF_BYTES + FLOAT_BYTES) * shape.of_layer
    in_layer += _scan_bytes(shape, length, HALF_BYTES)
    in_passes = inputs + gathered * shape.of_embedding + max(in_layer, loss_piece_bytes(shape, length))
    # The embedding's gradient is scattered last, beside a head of its own.
    scattered = FLOAT_BYTES + FLOAT_BYTES / ranks
    at_end = (gathered + scattered + HALF_BYTES * (not shape.is_tied)) * shape.of_embedding
    return round(max(in_passes, at_end))


def min_lean_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    """The same in lean mode, whose gradients are bf16."""
    inputs, of_head = _inputs_bytes(shape, length), HALF_BYTES * shape.of_embedding
    waiting, at_end = (of_head, 3 * of_head) if shape.is_tied else (0, of_head)
    in_layer = _lean_layer_bytes(shape, length, precision)
    return max(inputs + of_head + loss_piece_bytes(shape, length), inputs + waiting + in_layer, at_end)


def min_streamed_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    """All that the device holds in streamed mode, for one sequence in a passage."""
    summed = 2 * HALF_BYTES + FLOAT_BYTES  # a weight, its gradient, and the sum of its gradients
    at_head = summed * shape.of_embedding + loss_piece_bytes(shape, length)
    # Beside a layer lie the next one, and a gradient on its way to the host. Activations end before the sum begins.
    in_passes = HALF_BYTES * shape.of_layer + _lean_layer_bytes(shape, length, precision)
    in_layer = 3 * HALF_BYTES * shape.of_layer + max(in_passes, FLOAT_BYTES * shape.of_layer)
    carried = _CARRIED * FLOAT_BYTES * length * shape.width
    return _inputs_bytes(shape, length) + carried + max(at_head, in_layer)


def _inputs_bytes(shape: DecoderShape, length: int) -> int:
    """Each layer's input, which activation checkpointing keeps."""
    return FLOAT_BYTES * length * shape.layers * shape.width


def _lean_layer_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    """One layer's activations. Products in another type than bf16 need copies of its weights and their gradients."""
    product_bytes = FLOAT_BYTES if precision == "fp32" else HALF_BYTES
    scan = _scan_bytes(shape, length, product_bytes)
    return product_bytes * (length * shape.kept_by_layer + (precision != "bf16") * 2 * shape.of_layer) + scan


def _scan_bytes(shape: DecoderShape, tokens: int, product_bytes: int) -> int:
    """What one recurrent layer keeps beyond an ordinary layer's activations; 0 if the model has none."""
    return tokens * shape.recurrent.token_bytes(product_bytes)


def muon_bytes(largest: int, total: int) -> int:
    """For Muon's step on matrices of `total` elements, of which the largest has `largest`. The passes are over then."""
    return FLOAT_BYTES * _MUON_COPIES * max(largest, min(total, MUON_STACK_ELEMENTS))


def loss_piece_bytes(shape: DecoderShape, length: int) -> int:
    return 2 * FLOAT_BYTES * length * min(shape.words, _PIECE_WORDS)


def frozen_bytes(shape: DecoderShape, form: FrozenFormat) -> int:
    """Embedding, head and stacked experts have 16 bits in both forms."""
    linear = max(0, shape.parameters - shape.outside_layers - shape.of_experts) if form == "nf4" and shape.layers else 0
    return round(_NF4_BYTES * linear + HALF_BYTES * (shape.parameters - linear))


def adapter_passes_bytes(shape: DecoderShape, tokens: int, product_bytes: int, *, computes_twice: bool) -> int:
    """For a forward and a backward pass with the loss in pieces.

    Args:
        product_bytes: of a value in the passes' precision.
        computes_twice: with activation checkpointing.
    """
    of_layer = product_bytes * tokens * shape.kept_by_layer
    if product_bytes < FLOAT_BYTES:  # norms compute in float32, and peft widens the factors' inputs
        of_layer += FLOAT_BYTES * tokens * (2 * shape.width + shape.inner_width)
    kept = shape.layers * (FLOAT_BYTES * tokens * shape.width if computes_twice else of_layer)
    scan = _scan_bytes(shape, tokens, product_bytes)
    if not computes_twice:
        kept += shape.recurrent.count * scan
    converted = product_bytes * max(shape.width * shape.inner_width, shape.of_experts // max(1, shape.layers))
    return kept + max(of_layer + scan + converted, loss_piece_bytes(shape, tokens))

"""Predicts the temporary memory of an inner step, which comes on top of weights, gradients and optimizer state.

An inner step is one ordinary optimizer step. Its memory depends on how the trainer holds the model, and
`trainer_memory.py` calls the function for each case:

    on_cpu_bytes          float32 weights on a CPU, with all activations kept
    min_unsharded_bytes   float32 weights, all on one accelerator
    min_sharded_bytes     float32 weights, divided among several accelerators (*ranks*) by FSDP
    min_lean_bytes        *lean* mode, with bf16 weights and gradients
    min_streamed_bytes    *streamed* mode, in which the model stays in host memory and its layers visit the device

The `min_` functions describe the smallest possible step. It has one sequence of `length` tokens, and uses activation
checkpointing, which keeps only each layer's input and computes the layer again in the backward pass. Its loss is
computed in pieces of the vocabulary. The *head* is the output layer that computes logits.

`tests/lab/sizes` compares the predictions for accelerators with torch's memory tracker.
"""

from peers.machine.accelerator import Precision
from peers.machine.decoder_shape import DecoderShape

FLOAT_BYTES = 4
HALF_BYTES = 2
"""The size of bf16 and fp16, in which accelerators compute."""
_HALF_WEIGHT_AND_GRADIENT_BYTES = 2 * HALF_BYTES
_KEPT_LOGITS = 3
"""The vectors of the vocabulary's size that an ordinary loss keeps for each token."""
_LOSS_PIECE_ENTRIES = 4096
"""`peers.models.loss` computes the logits in pieces of this many vocabulary entries. A logit there takes two floats."""
_STREAMED_HIDDEN_COPIES = 3
"""Streamed mode holds this many tensors of hidden states or their gradients, besides the layers' saved inputs."""
MUON_STACK_ELEMENTS = 2**21
"""The Muon optimizer stacks small matrices up to this many elements, and steps them together. Larger ones go alone."""
_MUON_COPIES = 6
"""The number of float32 copies of one stack that suffice for its step."""


def element_bytes(precision: Precision) -> int:
    """Return the size of one element in a precision."""
    return FLOAT_BYTES if precision == "fp32" else HALF_BYTES


def on_cpu_bytes(shape: DecoderShape, tokens: int) -> int:
    """Return the memory of a float32 pass that keeps all activations and logits."""
    floats_per_token = shape.layers * shape.layer_activations + _KEPT_LOGITS * shape.vocabulary
    all_recurrent_bytes = shape.recurrent.count * recurrent_bytes(shape, tokens, FLOAT_BYTES)
    return FLOAT_BYTES * tokens * floats_per_token + all_recurrent_bytes


def min_unsharded_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    """Return the memory for one sequence on a device that has the whole model in float32."""
    # The layer that is being recomputed has its activations, and half-precision copies of its weights and gradients.
    # In fp32 it has only its new gradients, which take as much as those copies.
    activation_bytes = _layer_activation_bytes(shape, length, precision)
    copy_bytes = _HALF_WEIGHT_AND_GRADIENT_BYTES * shape.layer_parameters
    return _backward_peak_bytes(shape, length, gradient_bytes=FLOAT_BYTES, layer_bytes=activation_bytes + copy_bytes)


def uncheckpointed_extra_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    """Return what one sequence needs on top of `min_unsharded_bytes` if activation checkpointing is turned off.

    Every layer then keeps its activations and any half-precision copy of its weights until the backward pass.
    """
    matmul_element_bytes = element_bytes(precision)
    token_bytes = matmul_element_bytes * shape.layer_activations + FLOAT_BYTES * shape.layer_float32_activations
    copy_bytes = 0 if precision == "fp32" else HALF_BYTES * shape.layer_parameters
    layer_bytes = length * token_bytes + copy_bytes

    # One layer's activations are needed even with checkpointing.
    extra_layers = max(0, shape.layers - 1)
    extra_recurrent_layers = max(0, shape.recurrent.count - 1)
    return extra_layers * layer_bytes + extra_recurrent_layers * recurrent_bytes(shape, length, matmul_element_bytes)


def min_sharded_bytes(shape: DecoderShape, length: int, ranks: int, precision: Precision) -> int:
    """Return the memory for one sequence on one rank under FSDP.

    FSDP all-gathers each layer's weights in half precision, and reduce-scatters its gradient in float32. Passes
    in fp32 take at most twice as much.
    """
    half_precision_bytes = max(_sharded_passes_bytes(shape, length), _sharded_embedding_bytes(shape, ranks))
    return round(half_precision_bytes * element_bytes(precision) / HALF_BYTES)


def _sharded_passes_bytes(shape: DecoderShape, length: int) -> int:
    """Return FSDP's peak during the forward and the backward pass."""
    # For each parameter of a layer, the device holds the current layer's weight and gradient, the next layer's weight
    # in half precision, and the previous layer's float32 gradient, which is on its way to the other ranks.
    weight_bytes = (_HALF_WEIGHT_AND_GRADIENT_BYTES + HALF_BYTES + FLOAT_BYTES) * shape.layer_parameters
    activation_bytes = HALF_BYTES * length * shape.layer_activations + recurrent_bytes(shape, length, HALF_BYTES)
    layer_or_loss_bytes = max(weight_bytes + activation_bytes, loss_piece_bytes(shape, length))

    input_bytes = HALF_BYTES * length * shape.layers * shape.width
    head_bytes = _HALF_WEIGHT_AND_GRADIENT_BYTES * shape.embedding_parameters
    return input_bytes + head_bytes + layer_or_loss_bytes


def _sharded_embedding_bytes(shape: DecoderShape, ranks: int) -> float:
    """Return FSDP's peak at the end of the backward pass, when it reduce-scatters the embedding's gradient."""
    reduction_bytes = FLOAT_BYTES + FLOAT_BYTES / ranks  # the full gradient, and this rank's shard of it
    head_weight_bytes = 0 if shape.is_tied else HALF_BYTES  # a head with its own weights is still gathered
    bytes_per_parameter = _HALF_WEIGHT_AND_GRADIENT_BYTES + reduction_bytes + head_weight_bytes
    return bytes_per_parameter * shape.embedding_parameters


def min_lean_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    """Return the memory for one sequence in lean mode, whose gradients are bf16."""
    layer_bytes = _lean_layer_bytes(shape, length, precision)
    return _backward_peak_bytes(shape, length, gradient_bytes=HALF_BYTES, layer_bytes=layer_bytes)


def min_streamed_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    """Return everything that the device holds in streamed mode, for one sequence."""
    bytes_per_weight = _HALF_WEIGHT_AND_GRADIENT_BYTES + FLOAT_BYTES  # with the float32 sum of its gradients
    at_head = bytes_per_weight * shape.embedding_parameters + loss_piece_bytes(shape, length)

    # Three half-precision tensors of a layer's size are always on the device: the current layer's weights, the next
    # layer's, and a gradient on its way to the host. On top of them come either the passes with their new gradient, or
    # the float32 sum of gradients. These do not overlap, because activations are freed before gradients are summed.
    during_passes = HALF_BYTES * shape.layer_parameters + _lean_layer_bytes(shape, length, precision)
    during_sum = FLOAT_BYTES * shape.layer_parameters
    at_layer = 3 * HALF_BYTES * shape.layer_parameters + max(during_passes, during_sum)

    hidden_state_bytes = _STREAMED_HIDDEN_COPIES * FLOAT_BYTES * length * shape.width
    return layer_inputs_bytes(shape, length) + hidden_state_bytes + max(at_head, at_layer)


def _backward_peak_bytes(shape: DecoderShape, length: int, *, gradient_bytes: int, layer_bytes: int) -> int:
    """Return the highest of a backward pass's three peaks: at the head, within a layer, and at the embedding.

    Each new gradient exists beside the sum of earlier micro-batches until it is added to that.

    Args:
        gradient_bytes: the size of one element of a gradient.
        layer_bytes: the memory for recomputing one layer.
    """
    input_bytes = layer_inputs_bytes(shape, length)
    head_gradient_bytes = gradient_bytes * shape.embedding_parameters
    at_head = input_bytes + head_gradient_bytes + loss_piece_bytes(shape, length)
    at_layer = input_bytes + layer_bytes
    at_embedding = head_gradient_bytes
    if shape.is_tied:
        # The head's gradient waits for the embedding's through the whole pass, and their sum is a third tensor.
        at_layer += head_gradient_bytes
        at_embedding = 3 * head_gradient_bytes
    return max(at_head, at_layer, at_embedding)


def layer_inputs_bytes(shape: DecoderShape, length: int) -> int:
    """Return the size of all layers' inputs, which activation checkpointing keeps."""
    return FLOAT_BYTES * length * shape.layers * shape.width


def _lean_layer_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    """Return the memory for computing one layer whose weights are stored in bf16."""
    # Any other precision needs converted copies of its weights and their gradients.
    copy_bytes = 0 if precision == "bf16" else 2 * element_bytes(precision) * shape.layer_parameters
    return _layer_activation_bytes(shape, length, precision) + copy_bytes


def _layer_activation_bytes(shape: DecoderShape, length: int, precision: Precision) -> int:
    matmul_element_bytes = element_bytes(precision)
    ordinary_bytes = matmul_element_bytes * length * shape.layer_activations
    return ordinary_bytes + recurrent_bytes(shape, length, matmul_element_bytes)


def recurrent_bytes(shape: DecoderShape, tokens: int, matmul_element_bytes: int) -> int:
    """Return what one recurrent layer (such as Mamba's) keeps beyond an ordinary layer, or 0 if the model has none.

    `matmul_element_bytes` is the size of one element in the precision of matrix products, which is 2 or 4.
    """
    return tokens * shape.recurrent.token_bytes(matmul_element_bytes)


def muon_bytes(largest_elements: int, total_elements: int) -> int:
    """Return the memory of Muon's step, given the size of the largest matrix and that of all matrices together."""
    stack_elements = max(largest_elements, min(total_elements, MUON_STACK_ELEMENTS))
    return FLOAT_BYTES * _MUON_COPIES * stack_elements


def loss_piece_bytes(shape: DecoderShape, length: int) -> int:
    """Return the memory for one piece of the loss over `length` tokens."""
    return 2 * FLOAT_BYTES * length * min(shape.vocabulary, _LOSS_PIECE_ENTRIES)

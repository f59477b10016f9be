"""Predicts the memory of an *adapter run*, which trains LoRA matrices on top of frozen weights.

A device holds the frozen weights in 16 bits or in NF4, a 4-bit format. `tests/lab/adapter_memory` compares these
predictions with torch's memory tracker and with real processes.
"""

from peers.machine.accelerator import FrozenFormat
from peers.machine.decoder_shape import DecoderShape
from peers.machine.step_memory import FLOAT_BYTES, HALF_BYTES, layer_inputs_bytes, loss_piece_bytes, recurrent_bytes

NF4_BLOCK = 64
"""The number of weights that share one float32 scale in NF4."""
_NF4_BYTES = 0.5 + FLOAT_BYTES / NF4_BLOCK
"""The size of one weight in NF4, with its share of the scale."""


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
        matmul_element_bytes: the size of one element in the precision of matrix products, which is 2 or 4.
        uses_checkpointing: whether activation checkpointing is used.
    """
    layer_bytes = matmul_element_bytes * tokens * shape.layer_activations
    if (
        matmul_element_bytes < FLOAT_BYTES
    ):  # norms compute in float32, and peft casts the LoRA matrices' inputs to float32
        layer_bytes += FLOAT_BYTES * tokens * shape.layer_float32_activations
    recurrent_layer_bytes = recurrent_bytes(shape, tokens, matmul_element_bytes)

    if uses_checkpointing:
        saved_bytes = layer_inputs_bytes(shape, tokens)
    else:
        saved_bytes = shape.layers * layer_bytes + shape.recurrent.count * recurrent_layer_bytes

    # A frozen matrix is converted to the precision of the passes while it is used.
    largest_matrix = max(shape.width * shape.inner_width, shape.expert_parameters // max(1, shape.layers))
    current_layer_bytes = layer_bytes + recurrent_layer_bytes + matmul_element_bytes * largest_matrix
    return saved_bytes + max(current_layer_bytes, loss_piece_bytes(shape, tokens))

"""Predicts the memory of an adapter run's frozen weights, and of its passes. Imports nothing slow.

`tests/lab/adapter_memory` compares the counts with torch's memory tracker, and with real processes.
"""

from peers.machine.accelerator import Form
from peers.machine.step_memory import FLOAT_BYTES, HALF_BYTES, Shape, piece_bytes

NF4_BLOCK = 64
"""Weights with one scale."""
MOVED_AT_ONCE = 2**21
"""Weights that go from the files to a device in one piece."""
CONVERTED_AT_ONCE = 2**26
"""Weights of 16 bits that a product converts in one piece."""
_NF4_BYTES = 0.5 + FLOAT_BYTES / NF4_BLOCK


def frozen_bytes(shape: Shape, form: Form) -> int:
    """Embedding, head and stacked experts have 16 bits in both forms."""
    linear = max(0, shape.parameters - shape.outside_layers - shape.of_experts) if form == "nf4" and shape.layers else 0
    return round(_NF4_BYTES * linear + HALF_BYTES * (shape.parameters - linear))


def passes_bytes(shape: Shape, tokens: int, product_bytes: int, *, computes_twice: bool) -> int:
    """For a forward and a backward pass with the loss in pieces.

    Args:
        product_bytes: of a value in the passes' precision.
        computes_twice: with activation checkpointing.
    """
    of_layer = product_bytes * tokens * shape.kept_by_layer
    if product_bytes < FLOAT_BYTES:  # norms compute in float32, and peft widens the factors' inputs
        of_layer += FLOAT_BYTES * tokens * (2 * shape.width + shape.inner_width)
    kept = shape.layers * (FLOAT_BYTES * tokens * shape.width if computes_twice else of_layer)
    converted = product_bytes * max(shape.width * shape.inner_width, shape.of_experts // max(1, shape.layers))
    return kept + max(of_layer + converted, piece_bytes(shape, tokens))

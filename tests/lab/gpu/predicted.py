"""Predicts the speed of each mode from its operations and the bytes that it copies. No GPU has shown these figures."""

from dataclasses import dataclass

from tests.lab.sizes.rows import LENGTH, Row

OPERATIONS_PER_S = 40e12
"""Assumed of a mid-range card in bf16, over a whole step."""
COPIED_BYTES_PER_S = 10e9
"""Assumed for both directions together. One thread stages all copies, so PCIe 4.0's 25 GB/s are not the limit."""
SEQUENCES = 32
IN_A_PASSAGE = 4
_PASSAGE_BYTES = 8
"""The bytes copied for a parameter, in bf16: weights up for each pass, and the sum of gradients up and down."""
_OPTIMIZER_BYTES = 14
"""The bytes copied for a parameter: gradients up (2), all up for AdamW (7), and weights and states down (5)."""


@dataclass(frozen=True)
class Step:
    operations: float
    copied_bytes: float
    seconds: float


def resident(row: Row, *, uses_checkpointing: bool) -> Step:
    """A step on the float32 or the lean mode, which both multiply in bf16."""
    of_forward = 2 * row.parameters + 2 * row.layers * LENGTH * row.heads * row.head_width  # attention is causal
    operations = (3 + uses_checkpointing) * of_forward * SEQUENCES * LENGTH
    return Step(operations, 0, operations / OPERATIONS_PER_S)


def streamed(row: Row) -> Step:
    """Copies of the passes run beside the computing. The optimizer has too little to compute to hide its copies."""
    computing = resident(row, uses_checkpointing=True)
    of_passes = _PASSAGE_BYTES * SEQUENCES / IN_A_PASSAGE
    of_optimizer = _OPTIMIZER_BYTES
    passes_s = max(computing.seconds, of_passes * row.parameters / COPIED_BYTES_PER_S)
    seconds = passes_s + of_optimizer * row.parameters / COPIED_BYTES_PER_S
    return Step(computing.operations, (of_passes + of_optimizer) * row.parameters, seconds)

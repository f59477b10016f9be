"""Predicts the speed of each mode from its operations and the bytes that it copies. No GPU has shown these figures."""

import json
from dataclasses import dataclass
from statistics import median

from tests.lab.sizes.rows import LENGTH, Row
from tests.paths import RESULTS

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


def compiled_tokens_per_s(operations_per_token: int, product_tflops: float) -> float:
    """Predict a compiled step's speed on any device, from its measured speed in one large product of matrices.

    The lab `cuda` predicts which share of their peak gaming cards reach with SmolLM2-135M. This applies their median.
    """
    from tests.lab.cuda.cards import OF_PEAK  # It imports torch, which the manual's tables do not need.

    rows = json.loads((RESULTS / "rungs/cuda.json").read_bytes())["speeds"]
    step_share = median(row["of_peak"] for row in rows if row["run"] == "SmolLM2-135M" and row["is_chosen"])
    peak_operations_per_s = product_tflops * 1e12 / OF_PEAK["products"]
    return step_share * peak_operations_per_s / operations_per_token

"""A comparison of training loops as lines for people."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:  # torch takes seconds
    from benchmarks.train.measure import Document, TrainFigures

_NAMES = {"tapestry": "built-in trainer", "plain": "bare loop"}


def lines(document: "Document") -> list[str]:
    return [
        f"{document.device}, {document.precision}; {document.model} model: {document.parameters:,} parameters, "
        f"batches of {document.batch_size} x {document.sequence_length} tokens, {document.optimizer}",
        *map(_line, document.results),
        f"the built-in trainer reaches {with_spread(document.shares)} of the compiled bare loop",
        f"by CPU time it reaches {with_spread(document.shares_by_cpu)}",
        "its time goes to " + ", ".join(f"{name} {share:.1%}" for name, share in document.time.items()),
    ]


def with_spread(shares: Sequence[float]) -> str:
    """The median of the pairs, and their quartiles."""
    low, middle, high = np.quantile(shares, (0.25, 0.5, 0.75))
    return f"{middle:.1%} (half of the pairs: {low:.1%} to {high:.1%})"


def _line(figures: "TrainFigures") -> str:
    return (
        f"{_NAMES[figures.engine]}: {figures.tokens_per_s:,.0f} tokens/s, {figures.mfu:.0%} of what large matrices "
        f"reach here, {figures.waiting_share:.1%} of the time waiting for tokens"
    )

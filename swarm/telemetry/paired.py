"""Compares two models that were scored on the same examples.

Examples differ far more from each other than models do. Taking the difference for each example removes that spread, so
even a small sample gives a narrow interval.
"""

import math
from collections.abc import Sequence
from statistics import NormalDist, fmean

MIN_PAIRS = 4
"""Fewer differences say too little about their own spread."""


def paired_interval(
    before: Sequence[float], after: Sequence[float], weights: Sequence[float] = (), confidence: float = 0.95
) -> tuple[float, float] | None:
    """Return the two-sided confidence interval of the mean of `after - before`, or None if there are too few pairs.

    Args:
        weights: The weight of each pair in the mean, such as its number of tokens. By default, all are equal.
    """
    count = len(before)
    if count < MIN_PAIRS:
        return None
    weights = weights or [1.0] * count
    differences = [new - old for old, new in zip(before, after, strict=True)]
    change = fmean(differences, weights)

    # This is the standard error of a ratio estimator, which is the usual one if the weights are equal.
    residuals = [weight * (difference - change) for weight, difference in zip(weights, differences, strict=True)]
    standard_error = math.hypot(*residuals) / sum(weights) * math.sqrt(count / (count - 1))
    margin = _t_quantile((1 + confidence) / 2, count - 1) * standard_error
    return change - margin, change + margin


def _t_quantile(probability: float, degrees: int) -> float:
    """Approximate the quantile of Student's t by the first terms of its expansion around the normal distribution."""
    z = NormalDist().inv_cdf(probability)
    return z + (z**3 + z) / (4 * degrees) + (5 * z**5 + 16 * z**3 + 3 * z) / (96 * degrees**2)

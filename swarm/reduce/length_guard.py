"""Decides by how much an overlong update is scaled down before it enters the mean of a chunk (`guarded_sum.py`).

The *length* of an update is its Euclidean norm. Normally, it may be twice that of the median update.

That rule fails in an *idle* chunk, which most peers do not train, such as the embedding of a language that only one of
them has. The median there is nearly zero, and would silence the only peer that trained the chunk. Taking the median of
the busy peers alone would let a liar set its own limit. But every peer trains somewhere, so in an idle chunk the same
rule is applied to each peer's *peak* instead, which is the size of its largest recent chunk.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass

from swarm.reduce.mean_inputs import MeanInput, median_by_votes, median_length

MAX_MEDIAN_LENGTHS = 2.0
"""An update of the usual weight may be this many times as long as the median update."""
_HARMLESS_SHIFT = 0.25
"""A longer update is still allowed if it moves the round's mean by at most this share of the median length."""
IDLE_SHARE = 1 / 8
"""Below this share of a trained length, a chunk counts as idle: it holds weight decay, old momentum or a few rows."""


@dataclass(frozen=True)
class Scaling:
    """The factor for one input, and the comparison from which it follows."""

    factor: float
    """The factor that brings the input within its limit, or 1 if it is within it already."""
    size: float
    """What was compared: the input's length, or in an idle chunk its peak."""
    median_size: float
    """The median of the same measure over all inputs."""
    max_ratio: float
    """The limit on `size / median_size`."""


class LengthGuard:
    """The limits on the lengths of one chunk's inputs.

    Args:
        inputs: The inputs that enter the mean.
        round_weight: The total weight of the round's updates, including those in other groups.
        presumed_peak: The peak to assume for a peer that has sent only zeros so far.
    """

    def __init__(self, inputs: Collection[MeanInput], round_weight: int, presumed_peak: float) -> None:
        self._round_weight = round_weight
        self.median_length = median_length(inputs)
        self._median_weight = median_by_votes(inputs, lambda mean_input: mean_input.weight)

        # A peak is presumed only if most inputs are all zeros, because the median length then gives no scale at all.
        fallback_peak = presumed_peak if self.median_length == 0 else 0.0
        self._median_peak = median_by_votes(inputs, lambda mean_input: mean_input.peak or fallback_peak)
        self.is_chunk_idle = self.median_length < IDLE_SHARE * self._median_peak

    def scaling_of(self, mean_input: MeanInput) -> Scaling:
        """Return how an input has to be scaled."""
        max_ratio = self._max_ratio(mean_input)
        max_length = max_ratio * self.median_length
        factor = max_length / mean_input.length if mean_input.length > max_length else 1.0

        if factor < 1 and self._may_use_peak(mean_input):
            # A peer whose updates are too long in other chunks has a high peak too, so it gains nothing here.
            peak_factor = min(1.0, max_ratio * self._median_peak / mean_input.peak)
            return Scaling(max(factor, peak_factor), mean_input.peak, self._median_peak, max_ratio)
        return Scaling(factor, mean_input.length, self.median_length, max_ratio)

    def _max_ratio(self, mean_input: MeanInput) -> float:
        """Return how many times as long as the median an input may be."""
        # An update with k times the usual weight has more steps, so it may be sqrt(k) times longer still. Otherwise,
        # many slow peers would scale down the updates of a few fast ones.
        is_single_update = mean_input.author is not None
        relative_weight = max(1.0, mean_input.weight / self._median_weight) if is_single_update else 1.0
        usual_ratio = MAX_MEDIAN_LENGTHS * math.sqrt(relative_weight)

        # An input moves the round's mean by its length x weight / round weight, which is little among many peers. This
        # allows for a chunk's owner, whose update carries the quantisation error of a whole mean (`delivery.py`).
        harmless_ratio = _HARMLESS_SHIFT * self._round_weight / mean_input.weight
        return max(usual_ratio, harmless_ratio)

    def _may_use_peak(self, mean_input: MeanInput) -> bool:
        """Return whether an input that is too long may be judged by its peak instead."""
        # Noise for privacy fills all idle rows, and would drown the values that other peers have there.
        would_drown_others = mean_input.may_be_noise and self.median_length != 0
        return self.is_chunk_idle and not would_drown_others

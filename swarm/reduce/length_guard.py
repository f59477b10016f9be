"""Decides by how much an overlong update is scaled down before it enters the mean of a chunk (`guarded_sum.py`).

An *input* of that mean is one peer's update, or the mean that a group of peers has already made of theirs. The guard
knows two measures of an input, both in the same unit:

- Its *length* is the Euclidean norm of the update in this chunk. For a group, it is the mean norm of their updates.
- Its *peak* is the length that it would have if its values were as large as in its sender's largest recent chunk.

Normally, an input may be twice as long as the median input.

That rule fails in an *idle* chunk, which most peers do not train, such as the embedding of a language that only one of
them has. The median length there is nearly zero, so the only peer that trained the chunk would be scaled to nothing.
Every peer trains some chunk, however, so the median peak is not near zero. In an idle chunk, an input therefore also
passes if its peak is at most twice the median peak. (Comparing only the peers that did train the chunk would let a liar
set its own limit.)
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
"""A chunk is idle if its median length is below this share of the median peak.

Most updates to it then hold only weight decay, old momentum or a few trained rows.
"""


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
        # In these medians, each input counts `MeanInput.votes` times, which no peer can raise by claiming more tokens.
        self.median_length = median_length(inputs)
        self._median_weight = median_by_votes(inputs, lambda mean_input: mean_input.weight)

        # A peak is presumed only if most inputs are all zeros, because the median length then gives no scale at all.
        def known_or_presumed_peak(mean_input: MeanInput) -> float:
            if mean_input.peak == 0 and self.median_length == 0:
                return presumed_peak
            return mean_input.peak

        self._median_peak = median_by_votes(inputs, known_or_presumed_peak)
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
        is_single_update = mean_input.author is not None  # a group's mean has no author
        relative_weight = max(1.0, mean_input.weight / self._median_weight) if is_single_update else 1.0
        usual_ratio = MAX_MEDIAN_LENGTHS * math.sqrt(relative_weight)

        # An input moves the round's mean by its length x weight / round weight. Among many peers that is little, so a
        # longer one does no harm. The chunk's owner needs this allowance: it adds the error from quantising its last
        # mean to its own next update, which makes that update longer than the others.
        harmless_ratio = _HARMLESS_SHIFT * self._round_weight / mean_input.weight
        return max(usual_ratio, harmless_ratio)

    def _may_use_peak(self, mean_input: MeanInput) -> bool:
        """Return whether an input that is too long may be judged by its peak instead."""
        # A peer with differential privacy adds noise to every value, even in rows that it has not trained. At full
        # length, that noise would drown the small values of the other peers, unless those are all zero anyway.
        would_drown_others = mean_input.may_be_noise and self.median_length != 0
        return self.is_chunk_idle and not would_drown_others

"""Decides by how much an overlong update is scaled down before it enters the mean of a chunk (`guarded_sum.py`).

An *input* of that mean is one peer's update, or the mean that a group of peers has already made of theirs. The guard
knows two measures of an input, both in the same unit:

- Its *length* is the Euclidean norm of the update in this chunk. For a group, it is the mean norm of their updates.
- Its *peak* is the length that it would have if its values were as large as in its sender's largest recent chunk.

Normally, an input may be twice as long as the median input (`max_length_ratio`).

That rule fails in an *idle* chunk, which most peers do not train, such as the embedding of a language that only one of
them has. The median length there is nearly zero, so the only peer that trained the chunk would be scaled to nothing.
Every peer trains some chunk, however, so the median peak is not near zero. In an idle chunk, an input therefore also
passes if its peak is at most twice the median peak. (Comparing only the peers that did train the chunk would let a liar
set its own limit.)
"""

import math
from collections.abc import Collection
from dataclasses import dataclass, replace

from swarm.reduce.mean_inputs import MeanInput, median_by_votes, median_length

MAX_MEDIAN_LENGTHS = 2.0
"""An update of the usual weight may be this many times as long as the median update."""
_HARMLESS_SHIFT = 0.25
"""A longer update is still allowed if it moves the round's mean by at most this share of the median length."""
IDLE_SHARE = 1 / 8
"""A chunk is idle if its median length is below this share of the median peak.

Most updates to it then hold only weight decay, old momentum or a few trained rows.
"""


def max_length_ratio(bounds_claims: bool, weight: float, median_weight: float, round_weight: float) -> float:
    """Return how many times as long as the median an update may be. `LengthGuard` never allows more.

    Args:
        bounds_claims: `Run.bounds_claims`.
        weight: The update's weight.
        median_weight: The median weight of the chunk's inputs, which does not matter if claims are bounded.
        round_weight: The total weight of the round's updates.
    """
    usual_ratio = MAX_MEDIAN_LENGTHS
    if not bounds_claims:
        # An update with k times the usual weight has more steps, so it may be sqrt(k) times longer still.
        usual_ratio *= math.sqrt(max(1.0, weight / median_weight))

    # An input moves the round's mean by its length x weight / round weight. Among many peers that is little, so a
    # longer one does no harm. The chunk's owner needs this allowance: it adds the error from quantising its last
    # mean to its own next update, which makes that update longer than the others.
    harmless_ratio = _HARMLESS_SHIFT * round_weight / weight
    return max(usual_ratio, harmless_ratio)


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
        bounds_claims: Whether neither a claim of more tokens nor further identities may gain longer updates.
    """

    def __init__(
        self, inputs: Collection[MeanInput], round_weight: int, presumed_peak: float, *, bounds_claims: bool = False
    ) -> None:
        self._round_weight = round_weight
        self._bounds_claims = bounds_claims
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
        self._granted_share = self._share_of_excess(inputs) if bounds_claims else 1.0
        """How much an input keeps of what its limit allows beyond `MAX_MEDIAN_LENGTHS`."""

    def scaling_of(self, mean_input: MeanInput) -> Scaling:
        """Return how an input has to be scaled."""
        scaling = self._scaling_within(mean_input, self._max_ratio(mean_input))
        if self._granted_share == 1:
            return scaling
        usual_factor = self._scaling_within(mean_input, MAX_MEDIAN_LENGTHS).factor
        return replace(scaling, factor=usual_factor + self._granted_share * (scaling.factor - usual_factor))

    def _share_of_excess(self, inputs: Collection[MeanInput]) -> float:
        """Return the share of their excess length at which all inputs together move the mean only harmlessly.

        Otherwise a party could split its weight among many peers, each of which would get the whole allowance.
        """
        shifts: list[float] = []
        for mean_input in inputs:
            if mean_input.length <= MAX_MEDIAN_LENGTHS * self.median_length:
                continue
            scaling = self._scaling_within(mean_input, self._max_ratio(mean_input))
            usual_factor = self._scaling_within(mean_input, MAX_MEDIAN_LENGTHS).factor
            if scaling.median_size > 0:
                excess_ratio = (scaling.factor - usual_factor) * scaling.size / scaling.median_size
                shifts.append(excess_ratio * mean_input.weight / self._round_weight)
        # `fsum` gives the same result in whatever order the inputs have arrived.
        return _HARMLESS_SHIFT / max(_HARMLESS_SHIFT, math.fsum(shifts))

    def _scaling_within(self, mean_input: MeanInput, max_ratio: float) -> Scaling:
        """Return the scaling that makes an input at most `max_ratio` times as long as the median."""
        max_length = max_ratio * self.median_length
        factor = max_length / mean_input.length if mean_input.length > max_length else 1.0

        if factor < 1 and self._may_use_peak(mean_input):
            # A peer whose updates are too long in other chunks has a high peak too, so it gains nothing here.
            peak_factor = min(1.0, max_ratio * self._median_peak / mean_input.peak)
            return Scaling(max(factor, peak_factor), mean_input.peak, self._median_peak, max_ratio)
        return Scaling(factor, mean_input.length, self.median_length, max_ratio)

    def _max_ratio(self, mean_input: MeanInput) -> float:
        """Return how many times as long as the median an input may be."""
        is_group_mean = mean_input.author is None  # its weight comes from more peers, and not from more steps
        median_weight = mean_input.weight if is_group_mean else self._median_weight
        return max_length_ratio(self._bounds_claims, mean_input.weight, median_weight, self._round_weight)

    def _may_use_peak(self, mean_input: MeanInput) -> bool:
        """Return whether an input that is too long may be judged by its peak instead."""
        # A peer with differential privacy adds noise to every value, even in rows that it has not trained. At full
        # length, that noise would drown the small values of the other peers, unless those are all zero anyway.
        would_drown_others = mean_input.may_be_noise and self.median_length != 0
        return self.is_chunk_idle and not would_drown_others

"""Limits what an owner can do to a verified mean by choosing its own part and the guards' factors.

A recomputed mean proves little by itself. The owner sees the other parts first, so it could sign a part of its own that
turns the mean into any vector, or scale the other parts down to nothing. The guards (`guarded_sum.py`) would prevent
that, but they depend on what the owner remembers of earlier rounds, which no voter can know. These limits need only the
mean's own inputs:

- After scaling, no single update is much longer than the median one.
- No input is scaled to less than the shortest one. That may be the owner's own part, so an owner that gives up its own
  update can still shrink all the others.
- The error that an auxiliary peer carries from earlier rounds is a small share of the mean.

Lengths are root mean squares, which two machines may measure a little differently. So an owner keeps to the limits
exactly, and a voter allows some slack.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property

from swarm.chain.lengths import MAX_TIMES_RECENT, ZERO_RMS
from swarm.chain.roster import Roster, median_votes_of
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.reduce.exact_mean import SignedInput
from swarm.reduce.length_guard import max_length_ratio

_SLACK = 1.01
_IDLE_SHARE = 0.5
"""A chunk is idle if its median update is shorter than this share of a busy chunk's mean."""


def exceeds(rms: float, max_rms: float) -> bool:
    """Return whether a length is above a limit by more than two machines can disagree."""
    return not rms <= _SLACK * max_rms + ZERO_RMS


class InputLimits:
    """The limits on the inputs of one roster's guarded means.

    In all methods, `lengths_rms` has the length of each input before scaling, and `max_mean_rms` is the limit on the
    mean itself (`MeanLimits.max_rms`).
    """

    def __init__(self, run: Run, roster: Roster) -> None:
        self._run = run
        self._roster = roster
        self._round_weight = sum(roster.weights)

    @cached_property
    def median_votes(self) -> dict[PeerId, int]:
        """Each peer's vote in medians: the weight that it would have if all claimed equally many tokens.

        The caps on weights thus keep a member with many peers, or unchecked volunteers, from determining the median.
        """
        roster = self._roster
        weighted = [index for index, weight in enumerate(roster.weights) if weight]
        votes = median_votes_of(self._run, roster.participants, weighted)
        return {roster.peers[index]: vote for index, vote in zip(weighted, votes, strict=True)}

    def clip(
        self, inputs: Sequence[SignedInput], lengths_rms: Sequence[float], max_mean_rms: float
    ) -> list[SignedInput]:
        """Return the inputs with their factors changed as far as the limits demand."""
        limits_rms = self._limits_rms(inputs, lengths_rms, max_mean_rms, idle_share=_IDLE_SHARE)
        shortest_rms = min(lengths_rms)
        clipped: list[SignedInput] = []
        for signed_input, rms, limit_rms in zip(inputs, lengths_rms, limits_rms, strict=True):
            scaled_rms = signed_input.factor * rms
            if scaled_rms > limit_rms:
                clipped.append(replace(signed_input, factor=limit_rms / rms))
            elif scaled_rms < shortest_rms:
                # The guards scale a sum by the length that its sender states for its updates, which no voter knows.
                clipped.append(replace(signed_input, factor=shortest_rms / rms))
            else:
                clipped.append(signed_input)
        return clipped

    def find_fault(self, inputs: Sequence[SignedInput], lengths_rms: Sequence[float], max_mean_rms: float) -> str:
        """Describe how a mean breaks the limits, to complete "the mean ...", or return "" if it keeps them."""
        limits_rms = self._limits_rms(inputs, lengths_rms, max_mean_rms, idle_share=_SLACK * _IDLE_SHARE)
        shortest_rms = min(lengths_rms)
        for signed_input, rms, limit_rms in zip(inputs, lengths_rms, limits_rms, strict=True):
            scaled_rms = signed_input.factor * rms
            if exceeds(scaled_rms, limit_rms):
                return f"counts an update of length {scaled_rms:.3g}, where the others allow {limit_rms:.3g}"
            if exceeds(shortest_rms, scaled_rms):
                return "scales an update down further than the guards would"
        return ""

    def _limits_rms(
        self, inputs: Sequence[SignedInput], lengths_rms: Sequence[float], max_mean_rms: float, *, idle_share: float
    ) -> list[float]:
        """Return the greatest length of each input after scaling. Sums of several updates had their own limits."""
        if all(len(signed_input.indices) > 1 for signed_input in inputs):
            return [math.inf] * len(inputs)

        # The updates in a sum count too, or an owner's update among sums would be its own median. Their length is
        # estimated as if they were unrelated, which is generous.
        rms_by_index: dict[int, float] = {}
        for signed_input, rms in zip(inputs, lengths_rms, strict=True):
            rms_by_index |= dict.fromkeys(signed_input.indices, rms * math.sqrt(len(signed_input.indices)))

        # Perhaps only one peer trains an idle chunk, such as the embedding of its language. It may then move that chunk
        # as far as updates move a busy one, whose mean is shorter than they are by at most the root of their number.
        reference_rms = self._upper_median(rms_by_index)
        busy_mean_rms = max_mean_rms / MAX_TIMES_RECENT
        if reference_rms < idle_share * busy_mean_rms + ZERO_RMS:
            reference_rms = max(reference_rms, busy_mean_rms * math.sqrt(len(rms_by_index)))

        weights = self._roster.weights
        median_weight = min(weights[index] for index in rms_by_index)  # never stricter than the guards' own median
        limits_rms: list[float] = []
        for signed_input in inputs:
            if len(signed_input.indices) > 1:
                limits_rms.append(math.inf)
                continue
            weight = weights[min(signed_input.indices)]
            ratio = max_length_ratio(self._run.bounds_claims, max(1, weight), max(1, median_weight), self._round_weight)
            limits_rms.append(ratio * reference_rms)
        return limits_rms

    def _upper_median(self, rms_by_index: dict[int, float]) -> float:
        votes = {index: self.median_votes.get(self._roster.peers[index], 1) for index in rms_by_index}
        votes_so_far = 0
        half_votes = sum(votes.values()) / 2
        for index in sorted(rms_by_index, key=rms_by_index.__getitem__):
            votes_so_far += votes[index]
            if votes_so_far > half_votes:
                return rms_by_index[index]
        return max(rms_by_index.values())

"""Adjusts a mean that this peer has computed as an owner, so that it passes other peers' checks once it is encoded.

Receivers check that a mean's root mean square (*rms*) is within the round's limits (`inspector.py`).

Even an honest mean could fail this check, because the updates may be unusually long, and because quantising changes
it. This file prevents that, so that a failed check always means a faulty owner.

Shape letter: n elements of a chunk.
"""

import math
from dataclasses import dataclass, replace

import numpy as np

from swarm.chain.lengths import MeanLimits
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.reduce.delivery import AuxiliaryResidual
from swarm.reduce.exact_mean import add_carried_error, apply_scale
from swarm.reduce.open_sums import ClosedSum
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Buffer, Vector, sum_of_squares

MAX_QUANTISATION_GROWTH = 2.0
"""Quantising lengthens a vector by at most this factor."""
_MAX_QUANTISATION_SHRINKAGE = 64.0
"""Quantising shortens a vector by at most this factor."""


def rms_of(values_n: Vector) -> float:
    """Return the root mean square of a vector, without warning if it is infinite or NaN."""
    with np.errstate(over="ignore", invalid="ignore"):
        return math.sqrt(sum_of_squares(values_n) / values_n.size)


@dataclass(frozen=True)
class MeanLimiter:
    """Adjusts the means that this peer computes for one roster."""

    run: Run
    roster: Roster
    limits: MeanLimits

    def limit(
        self, chunk: int, closed: ClosedSum, *, codec: Codec, residual: AuxiliaryResidual | None, share: float
    ) -> ClosedSum:
        """Adjust the mean `closed` of a chunk in place.

        Args:
            codec: The codec that will encode the mean.
            residual: The quantisation errors that an auxiliary peer has kept from its earlier means, and now adds to
                this one. A peer that trains has none, because it adds such errors to its next update.
            share: The mean's weight in the round's result, which is below 1 for the mean of a single group.

        Returns:
            The adjusted mean, or an empty one that counts no update if it is nearly zero in a chunk that should not be.
        """
        bitmap = self.roster.bitmap(closed.counted)
        mean_n = closed.values_n
        rms = rms_of(mean_n)
        max_rms = self.limits.max_rms(chunk, bitmap)

        # A mean that is far longer than its updates is this machine's own fault. Scaling it down would hide that.
        plausible_rms = MAX_QUANTISATION_GROWTH * closed.length_of_updates / math.sqrt(mean_n.size)
        if not math.isfinite(rms) or rms > max(max_rms, plausible_rms):
            return closed

        error_n = None
        if residual is not None and closed.counted:
            error_n = np.zeros_like(mean_n)
            residual.add_error(chunk, error_n, share)
        adjusted, adjusted_rms = self._adjust(closed, error_n, codec, rms=rms, max_rms=max_rms)

        could_fall_below_minimum = adjusted_rms < _MAX_QUANTISATION_SHRINKAGE * self.limits.min_rms(chunk, bitmap)
        if could_fall_below_minimum:
            return ClosedSum(frozenset(), np.zeros_like(mean_n))
        return adjusted

    def _adjust(
        self, closed: ClosedSum, error_n: Vector | None, codec: Codec, *, rms: float, max_rms: float
    ) -> tuple[ClosedSum, float]:
        """Add an auxiliary peer's error to a mean, and scale it down to its limit. Return it with its new rms."""
        mean_n = closed.values_n
        carried_error: Buffer = b""
        if error_n is not None:
            carried_error = _add_verifiable_error(self.run, mean_n, error_n, codec.max_error_share * rms)
            rms = rms_of(mean_n)

        scale = max_rms / rms if rms > max_rms else 1.0
        apply_scale(mean_n, scale)
        derivation = replace(closed.derivation, carried_error=carried_error, scale=scale)
        return replace(closed, derivation=derivation), min(rms, max_rms)


def _add_verifiable_error(run: Run, mean_n: Vector, error_n: Vector, max_rms: float) -> Buffer:
    """Add an auxiliary peer's error to a mean in a form that it can show to the voters, and return that form.

    An error above the voters' limit is dropped, which happens when a mean is much shorter than the previous one.
    """
    if not 0 < rms_of(error_n) <= max_rms:
        return b""
    encoded = run.result_codec.encode(error_n)
    if not run.result_codec.is_within(encoded, error_n.size, max_rms):
        return b""
    add_carried_error(run, mean_n, encoded)
    return encoded

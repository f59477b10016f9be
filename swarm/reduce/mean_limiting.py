"""Adjusts a mean that this peer has computed as an owner, so that it passes other peers' checks once it is encoded.

Receivers check two figures of a mean (`inspector.py`). Its root mean square (*rms*) must be within the round's limits.
Under `aggregation.checked`, its *agreement* with the updates must also be near 1:

    agreement = <true mean of the updates, sent mean> / <sent mean, sent mean>

Even an honest mean could fail these checks, because the updates may be unusually long, and because quantising changes
it. This file prevents that, so that a failed check always means a faulty owner.

Shape letter: n elements of a chunk.
"""

import math
from dataclasses import replace

import numpy as np

from swarm.chain.lengths import ZERO_RMS, MeanLimits
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.reduce.delivery import AuxiliaryResidual
from swarm.reduce.exact_mean import add_carried_error, apply_scale
from swarm.reduce.input_limits import max_carried_rms
from swarm.reduce.open_sums import ClosedSum
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Buffer, Vector, sum_of_squares
from swarm.vector.threads import scratch

MAX_QUANTISATION_GROWTH = 2.0
"""Quantising lengthens a vector by at most this factor."""
_MAX_QUANTISATION_SHRINKAGE = 64.0
"""Quantising shortens a vector by at most this factor."""
_CANCELLED_SHARE = 1e-4
"""A mean below this share of its updates' length is mostly rounding error, and would agree with none of them."""


def rms_of(values_n: Vector) -> float:
    """Return the root mean square of a vector, without warning if it is infinite or NaN."""
    with np.errstate(over="ignore", invalid="ignore"):
        return math.sqrt(sum_of_squares(values_n) / values_n.size)


def limit_mean(
    chunk: int,
    closed: ClosedSum,
    *,
    run: Run,
    roster: Roster,
    limits: MeanLimits,
    codec: Codec,
    residual: AuxiliaryResidual | None,
    share: float,
) -> ClosedSum:
    """Adjust the mean `closed` of a chunk in place.

    Args:
        codec: The codec that will encode the mean.
        residual: The quantisation errors that an auxiliary peer has kept from its earlier means, and now adds to this
            one. A peer that trains has none, because it adds such errors to its next update.
        share: The mean's weight in the round's result, which is below 1 for the mean of a single group.

    Returns:
        The adjusted mean, or an empty one that counts no update if it is nearly zero in a chunk that should not be.
    """
    bitmap = roster.bitmap(closed.counted)
    mean_n = closed.values_n
    length_per_rms = math.sqrt(mean_n.size)
    rms = rms_of(mean_n)
    max_rms = limits.max_rms(chunk, bitmap)

    # A mean that is far longer than its updates is this machine's own fault. Scaling it down would hide that.
    plausible_rms = MAX_QUANTISATION_GROWTH * closed.length_of_updates / length_per_rms
    if not math.isfinite(rms) or rms > max(max_rms, plausible_rms):
        return closed

    if run.checks_means and rms < _CANCELLED_SHARE * closed.length_of_updates / length_per_rms:
        mean_n[:] = 0.0
        rms = 0.0
    true_mean_n = mean_n.copy() if run.checks_means else None

    carried_error: Buffer = b""
    if residual is not None and closed.counted:
        error_n = np.zeros_like(mean_n)
        residual.add_error(chunk, error_n, share)
        if run.verifies_means:
            carried_error = _add_verifiable_error(run, mean_n, error_n, max_carried_rms(codec.name, rms))
        elif not run.checks_means or _is_minor_error(error_n, mean_n + error_n):
            mean_n += error_n
        rms = rms_of(mean_n)

    scale = max_rms / rms if rms > max_rms else 1.0
    apply_scale(mean_n, scale)
    if true_mean_n is not None:
        _keep_agreement(true_mean_n, mean_n, codec, max_rms)

    could_fall_below_minimum = min(rms, max_rms) < _MAX_QUANTISATION_SHRINKAGE * limits.min_rms(chunk, bitmap)
    if could_fall_below_minimum:
        return ClosedSum(frozenset(), np.zeros_like(mean_n))
    return replace(closed, derivation=replace(closed.derivation, carried_error=carried_error, scale=scale))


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


# An auxiliary peer's residual is in no update, so it distorts the agreement. It is added to a checked mean only if its
# norm, and its component along that mean, are at most these shares of the mean.
_MAX_RESIDUAL_SHARE = 0.5
_MAX_RESIDUAL_SHARE_ALONG = 0.15


def _is_minor_error(error_n: Vector, corrected_n: Vector) -> bool:
    """Return whether a residual is small enough to be added to a checked mean, which would give `corrected_n`."""
    corrected_squared = sum_of_squares(corrected_n)
    along_mean = abs(float(np.dot(error_n, corrected_n)))
    is_short = sum_of_squares(error_n) <= _MAX_RESIDUAL_SHARE**2 * corrected_squared
    return is_short and along_mean <= _MAX_RESIDUAL_SHARE_ALONG * corrected_squared


# An owner keeps the agreement of its encoded mean within this range, which is a little narrower than what receivers
# accept. The upper end does not apply once the mean has reached `_NEAR_LIMIT_SHARE` of its maximum rms.
_MIN_OWN_AGREEMENT = 0.65
_MAX_OWN_AGREEMENT = 1.5
_NEAR_LIMIT_SHARE = 0.7


def _keep_agreement(true_mean_n: Vector, mean_n: Vector, codec: Codec, max_rms: float) -> None:
    """Rescale `mean_n` in place, in the rare case that quantising would push its agreement out of range.

    For example, a codec with few bits shrinks a sparse mean by a third.
    """
    data = codec.encode(mean_n)
    decoded_n = scratch(mean_n.size)
    codec.decode_into(data, decoded_n, is_checked=True)
    rms = rms_of(decoded_n)
    if not rms > ZERO_RMS / 2:
        return  # receivers do not check the agreement of a mean of zeros

    # The agreement is inversely proportional to the scale of the mean.
    agreement = float(np.dot(true_mean_n, decoded_n)) / (rms * rms * decoded_n.size)
    if agreement < _MIN_OWN_AGREEMENT:
        mean_n *= np.float32(agreement / _MIN_OWN_AGREEMENT)
    elif agreement > _MAX_OWN_AGREEMENT:
        growth = min(agreement / _MAX_OWN_AGREEMENT, _NEAR_LIMIT_SHARE * max_rms / rms)
        mean_n *= np.float32(max(1.0, growth))

"""Checks means by their inner products with the updates (`aggregation.checked`), which `reduce.verified` replaces.

An owner signs the inner product of each update with the encoded mean, divided by the mean's squared norm. The weighted
average of these products is the mean's *agreement*, which is 1 for a true mean:

    agreement = <true mean of the updates, sent mean> / <sent mean, sent mean>

Every receiver computes the agreement, and every sender verifies its own product. Quantising and an auxiliary peer's
residual change the agreement, so an honest owner first adjusts its mean until it passes.

Shape letters: n elements of a chunk, C contributors.
"""

import math
from collections.abc import Callable, Set
from dataclasses import dataclass

import msgspec
import numpy as np

from swarm.chain.lengths import ZERO_RMS, Lengths, MeanLimits
from swarm.chain.roster import Roster
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.legacy.unverified_means import UnverifiedInspector, UnverifiedLimiter, UnverifiedMeans
from swarm.net import wire
from swarm.reduce.delivery import Delivery
from swarm.reduce.guarded_sum import GuardedSum, InnerProduct
from swarm.reduce.inspector import PRODUCT_BYTES, Inspector, Mean
from swarm.reduce.mean_limiting import rms_of
from swarm.reduce.open_sums import ClosedSum
from swarm.reduce.plan import ReducePlan
from swarm.round.checking.suspects import Suspects
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Vector, sum_of_squares
from swarm.vector.threads import on_loop, scratch

_PRODUCT_TOLERANCE = 1e-3
"""The inner products that two machines compute differ by less than this share of the product of the norms."""
_WIRE_FLOAT = np.dtype("<f4")
_CANCELLED_SHARE = 1e-4
"""A mean below this share of its updates' length is mostly rounding error, and would agree with none of them."""


class CheckedMeans(UnverifiedMeans):
    """Plain means that come with their inner products."""

    def create_inspector(
        self, roster: Roster, plan: ReducePlan, lengths: Lengths, identity: Identity, suspects: Suspects
    ) -> Inspector:
        limits = MeanLimits(self.run, roster, lengths)
        return ProductInspector(self.run, roster, plan, limits, identity, suspects.refuse, suspects.dispute)

    def receive_statements(
        self, suspects: Suspects, statements: tuple[wire.Sealed, ...], sender: PeerId, known: Set[PeerId]
    ) -> None:
        super().receive_statements(suspects, statements, sender, known)
        suspects.count_disputes(statements, sender, known)


class _AgreementLimiter(UnverifiedLimiter):
    def _adjust(
        self, closed: ClosedSum, error_n: Vector | None, codec: Codec, *, rms: float, max_rms: float
    ) -> tuple[ClosedSum, float]:
        mean_n = closed.values_n
        if rms < _CANCELLED_SHARE * closed.length_of_updates / math.sqrt(mean_n.size):
            mean_n[:] = 0.0
            rms = 0.0
        true_mean_n = mean_n.copy()

        if error_n is not None and not _is_minor_error(error_n, mean_n + error_n):
            error_n = None
        adjusted = super()._adjust(closed, error_n, codec, rms=rms, max_rms=max_rms)
        _keep_agreement(true_mean_n, mean_n, codec, max_rms)
        return adjusted


@dataclass(eq=False)
class ProductInspector(UnverifiedInspector):
    """An inspector that also signs and checks inner products."""

    on_disputed: Callable[[wire.Sealed], None] = lambda sealed: None
    """Called with the signed statement of each result that misstates its inner product with this peer's update."""

    _limiter_type = _AgreementLimiter

    def attach_products[M: (wire.ChunkResult, wire.Sum)](self, mean: M, updates: GuardedSum | None) -> M:
        """Return this peer's mean together with its inner products with the updates."""
        if updates is None:
            return mean
        try:
            mean_n = self._codec_of(mean).decode(mean.data, self.run.grid.length(mean.chunk))
        except ProtocolError:
            return mean

        # Receivers expect products above ZERO_RMS. The threshold here is lower, since they may measure a little more.
        rms = rms_of(mean_n)
        if not ZERO_RMS / 2 < rms < math.inf:
            return mean

        mean_n /= np.float32(rms * rms * mean_n.size)  # its squared norm
        products = updates.products(mean_n)
        peers = [self.roster.peers[index] for index in self.roster.contributors(mean.contributors)]
        rows = [_product_row(products[peer]) for peer in peers]
        return msgspec.structs.replace(mean, products=np.array(rows, _WIRE_FLOAT).tobytes())

    def compare(self, result: wire.ChunkResult, own_index: int, delivery: Delivery, rms: float) -> None:
        """Recompute a result's inner product with this peer's update, and call `on_disputed` if it was misstated.

        `rms` is the value from `check`. A disputed result still counts, because this peer may be the faulty one.
        """
        if not result.products or result.made is None or result.made.author == self.identity.peer_id:
            return
        contributors = self.roster.contributors(result.contributors)
        if own_index not in contributors or len(result.products) != PRODUCT_BYTES * len(contributors):
            return

        offset = PRODUCT_BYTES * contributors.index(own_index)
        factor, stated_product = np.frombuffer(result.products, _WIRE_FLOAT, count=2, offset=offset).tolist()
        is_of_group = factor < 0 and self.plan.depth > 1
        if factor == 0 or is_of_group:
            return  # the product of a whole group's sum is known only to that group's owner
        if not ZERO_RMS / 2 < rms < math.inf:
            return
        x_n = delivery.as_received(result.chunk)
        if x_n is None:
            return

        mean_n = np.empty_like(x_n)  # not `scratch`, which holds x_n
        self.run.result_codec.decode_into(result.data, mean_n, is_checked=True)
        product = float(np.dot(x_n, mean_n)) / (rms * rms * x_n.size)
        tolerance = _PRODUCT_TOLERANCE * (1 + rms_of(x_n) / rms)
        if not abs(product - stated_product) <= tolerance:  # NaN fails as well
            on_loop(self.on_disputed, result.made)

    def _statement(self, mean: Mean) -> wire.MeanMade:
        statement = super()._statement(mean)
        return msgspec.structs.replace(statement, agreement=self._agreement(mean, statement.rms))

    def _agreement(self, mean: Mean, rms: float) -> float:
        """Return the weighted average of a mean's products, or NaN if they are missing or invalid.

        The result has the same bits on every CPU.
        """
        if not rms > ZERO_RMS:
            return 1.0
        weights = [self.roster.weights[index] for index in self.roster.contributors(mean.contributors)]
        if not any(weights) or len(mean.products) != PRODUCT_BYTES * len(weights):
            return math.nan
        rows_C2 = np.frombuffer(mean.products, _WIRE_FLOAT).reshape(-1, 2)  # see `_product_row` for the two columns
        if not np.isfinite(rows_C2).all():
            return math.nan

        factors_C = np.abs(rows_C2[:, 0], dtype=np.float64)
        if factors_C.max() != 1:  # the guards lengthen no update, and leave the median one unchanged
            return math.nan
        products_C = rows_C2[:, 1]
        return math.fsum((factors_C * products_C * weights).tolist()) / sum(weights)


def _product_row(product: InnerProduct) -> tuple[float, float]:
    """Return a contributor's row in a mean's `products`: the factor that scaled its update, and the inner product.

    The wire format marks the product of a whole group's mean by negating the factor.
    """
    signed_factor = -product.factor if product.is_of_group else product.factor
    return signed_factor, product.value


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

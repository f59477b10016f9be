"""Signs this peer's means, and checks those of other owners against the round's limits (`swarm.chain.lengths`).

    an honest owner   scales its mean down to the limit, encodes it, measures the bytes, and signs
    a receiver        checks the signature, measures the bytes, and refuses a mean of more than twice the limit

Quantising makes no vector twice as long. So no updates, however wrong, can make an honest owner fail the check.
Secure sums have no such check, since their owners cannot read a mean.

A length says nothing about the direction. So under `aggregation.checked` the owner also signs the inner product of each
update with the encoded mean. If that is the updates' mean, the weighted mean of these products is its square. Their
ratio is the `agreement`. Every receiver computes it, and every sender compares its own product.

Shape letters: n elements of a chunk, C contributors.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

import msgspec
import numpy as np

from swarm.chain.lengths import ZERO_RMS, MeanLimits
from swarm.chain.participant import is_proof, read_statement
from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run, max_quantised_norm
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.delivery import AuxiliaryResidual, Delivery
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.open_sums import ClosedSum
from swarm.reduce.plan import ReducePlan
from swarm.vector.blocks import BlockCodec
from swarm.vector.codec_base import Codec
from swarm.vector.digest import chunk_digest
from swarm.vector.grid import Buffer, Vector, squares
from swarm.vector.kernels import kernels
from swarm.vector.turns import on_loop, scratch

MAX_QUANTISATION_GROWTH = 2.0
"""Quantising makes a vector at most this many times as long."""
_ZEROED = 64.0
"""Quantising makes a vector at most this many times as short."""
_CANCELLED = 1e-4
"""A mean below this share of its updates' length is mostly rounding, and agrees with nothing."""
_MAX_LOSS, _MAX_LOSS_ALONG = 0.5, 0.15
"""An auxiliary peer's earlier loss is in no update. It may be this share of a checked mean, and this much along it."""
_OWN_AGREEMENTS, _NEAR_LIMIT = (0.65, 1.5), 0.7
"""An owner keeps its encoded mean in this range, or above that share of its limit. `is_proof` allows a little more."""
_SAME_PRODUCT = 1e-3
"""Two machines' inner products differ by less than this share of the product of the lengths."""
_FLOAT = np.dtype("<f4")
PRODUCT_BYTES = 2 * _FLOAT.itemsize

Mean = TypeVar("Mean", wire.ChunkResult, wire.Sum)


class WrongMeanError(ProtocolError):
    """An owner has signed a mean that no honest owner makes."""


def rms_of(values_n: Vector) -> float:
    with np.errstate(over="ignore", invalid="ignore"):
        return math.sqrt(squares(values_n) / values_n.size)


def measure_rms(codec: Codec, data: Buffer, elements: int) -> float:
    """The length of an encoded mean; NaN if the bytes are none."""
    try:
        if isinstance(codec, BlockCodec):
            return math.sqrt(kernels.squares(*codec.checked(data, elements)) / elements)
        codec.decode_into(data, mean_n := scratch(elements))
    except ProtocolError:
        return math.nan
    return rms_of(mean_n)


def stated_length(codec: Codec, mean_n: Vector, data: Buffer, length: float) -> float:
    """The length to send with a group's encoded mean: `length`, unless the owner above would refuse that by rounding.

    int4 may round most values of a block up. A mean or bytes that rounding does not explain are left to be refused.
    """
    root = math.sqrt(mean_n.size)
    most = max_quantised_norm(codec, length / root)
    if not len(data) or codec.is_within(data, mean_n.size, most):
        return length
    before, after = rms_of(mean_n), measure_rms(codec, data, mean_n.size)
    return after * root if before <= most and after <= MAX_QUANTISATION_GROWTH * before else length


def describe_length_fault(chunk: int, rms: float, least_rms: float, most_rms: float) -> str:
    """Describes a mean with a wrong length; empty if the length is within the limits."""
    if least_rms <= rms <= most_rms:
        return ""
    if not math.isfinite(rms):
        return f"for chunk {chunk} is not made of numbers"
    if rms < least_rms:
        return f"for chunk {chunk} is all zeros"
    return f"for chunk {chunk} has the length {rms:.3g}, and the limit is {most_rms:.3g}"


def describe_proven_fault(made: wire.MeanMade) -> str:
    """Describes the fault that a statement proves; empty if it proves none."""
    if not is_proof(made):
        return ""
    foreign = f"for chunk {made.chunk} is not the mean of the updates: their agreement is {made.agreement:.2f}, not 1"
    return describe_length_fault(made.chunk, made.rms, made.least_rms, made.most_rms) or foreign


@dataclass(eq=False)
class Inspector:
    """One peer's signatures and checks in one attempt."""

    run: Run
    roster: Roster
    plan: ReducePlan
    limits: MeanLimits
    identity: Identity
    on_refused: Callable[[wire.Sealed, str], None]
    """Called with the statement and the fault of each wrong mean, also of this peer's own."""
    on_disputed: Callable[[wire.Sealed], None] = lambda sealed: None
    """Called with the statement of each result whose product with this peer's update is not the stated one."""

    def __post_init__(self) -> None:
        self.measured: dict[bytes, float] = {}
        """The lengths of results by digest, so that the vote need not decode them again."""
        self.leaders_faults: dict[bytes, str] = {}
        """The leader's own wrong results, by digest. It might propose them all the same."""
        self.own_fault = ""
        """The first wrong result of this peer itself, in words."""

    def apply_limits(
        self,
        chunk: int,
        taken: ClosedSum,
        rounding: AuxiliaryResidual | None,
        share: float = 1.0,
        codec: Codec | None = None,
    ) -> ClosedSum:
        """Brings a closed sum within the limits, in place. Zeros in a busy chunk count no update.

        A mean that is far longer than its updates is this machine's own fault. It stays as it is, so that it is found.
        `codec` will encode it; that of results by default.
        """
        bitmap, mean_n = self.roster.bitmap(taken.counted), taken.values_n
        rms, most = rms_of(mean_n), self.limits.most_rms(chunk, bitmap)
        if not math.isfinite(rms) or rms > max(
            most, MAX_QUANTISATION_GROWTH * taken.length_of_updates / math.sqrt(mean_n.size)
        ):
            return taken
        if self.run.checks_means and rms < _CANCELLED * taken.length_of_updates / math.sqrt(mean_n.size):
            mean_n[:] = rms = 0.0
        true_n = mean_n.copy() if self.run.checks_means else None
        if rounding is not None and taken.counted:
            rounding.add_loss(chunk, lost_n := np.zeros_like(mean_n), share)
            if not self.run.checks_means or _is_minor(lost_n, mean_n + lost_n):
                mean_n += lost_n
            rms = rms_of(mean_n)
        if rms > most:
            np.multiply(mean_n, np.float32(most / rms), out=mean_n)
        if true_n is not None:
            _keep_agreement(true_n, mean_n, codec or self.run.result_codec, most)
        is_zero = min(rms, most) < _ZEROED * self.limits.least_rms(chunk, bitmap)
        return ClosedSum(frozenset(), np.zeros_like(mean_n)) if is_zero else taken

    def attach_products(self, mean: Mean, updates: GuardedSum | None) -> Mean:
        """This peer's own mean with its inner products, where the charter wants them."""
        if not self.run.checks_means or updates is None:
            return mean
        codec = self.run.codec if isinstance(mean, wire.Sum) else self.run.result_codec
        try:
            mean_n = codec.decode(mean.data, self.run.grid.length(mean.chunk))
        except ProtocolError:
            return mean
        if not ZERO_RMS / 2 < (rms := rms_of(mean_n)) < math.inf:  # half, since a receiver may measure a little more
            return mean
        mean_n /= np.float32(rms * rms * mean_n.size)
        found, peers = updates.products(mean_n), self.roster.peers
        rows = [found[peers[participant]] for participant in self.roster.contributors(mean.contributors)]
        return msgspec.structs.replace(mean, products=np.array(rows, _FLOAT).tobytes())

    def sign(self, mean: Mean) -> Mean:
        """This peer's own mean with its statement. A wrong one is signed too: that is how others learn of the fault."""
        made = self._statement(mean)
        sealed = wire.seal(self.identity, made)
        if is_proof(made):
            on_loop(self.on_refused, sealed, describe_proven_fault(made))
            if not made.is_sum:
                self.own_fault = self.own_fault or describe_proven_fault(made)
        return msgspec.structs.replace(mean, made=sealed)

    def check(self, mean: Mean, sender: PeerId) -> tuple[bytes, float]:
        """Checks another owner's mean, which `sender` may have passed on. Returns its digest and length.

        Raises:
            WrongMeanError: its length or its agreement is wrong. Its maker has been reported.
            ProtocolError: no owner of the chunk has signed these bytes for this roster.
        """
        if mean.made is None:
            raise ProtocolError("a mean without its owner's signature")
        stated, maker, own = read_statement(mean.made, self.run.id), mean.made.author, self._statement(mean)
        if _subject(stated) != _subject(own):
            if maker == sender:  # no proof for others, but this peer knows who is at the other end
                on_loop(self.on_refused, mean.made, f"for chunk {mean.chunk} is not the one that it has signed")
            raise ProtocolError("a mean that is not the one that its owner has signed")
        if not (maker == sender if own.is_sum else self._may_own(maker, mean.chunk)):
            raise ProtocolError("a mean that another peer than an owner of its chunk has signed")
        if fault := describe_proven_fault(own):
            if maker == self.roster.ballot.leader:
                self.leaders_faults[own.digest] = fault
            on_loop(self.on_refused, mean.made, fault)
            raise WrongMeanError(f"the mean of {maker} {fault}")
        return own.digest, own.rms

    def compare(self, result: wire.ChunkResult, participant: int, delivery: Delivery, rms: float) -> None:
        """Compares this peer's product after `check` has given `rms`. The result counts anyway: this peer may err."""
        if not result.products or result.made is None or result.made.author == self.identity.peer_id:
            return
        participants = self.roster.contributors(result.contributors)
        if participant not in participants or len(result.products) != PRODUCT_BYTES * len(participants):
            return
        factor, stated = np.frombuffer(
            result.products, _FLOAT, 2, PRODUCT_BYTES * participants.index(participant)
        ).tolist()
        if factor == 0 or (factor < 0 and self.plan.depth > 1):
            return  # only the group's owner knows its sum
        if not ZERO_RMS / 2 < rms < math.inf or (x_n := delivery.as_received(result.chunk)) is None:
            return
        self.run.result_codec.decode_into(result.data, mean_n := np.empty_like(x_n), is_checked=True)
        product = float(np.dot(x_n, mean_n)) / (rms * rms * x_n.size)
        if not abs(product - stated) <= _SAME_PRODUCT * (1 + rms_of(x_n) / rms):
            on_loop(self.on_disputed, result.made)

    def _agreement(self, mean: Mean) -> float:
        """The same bits on every CPU; NaN without a factor and a product for each contributor."""
        weights = [self.roster.weights[participant] for participant in self.roster.contributors(mean.contributors)]
        if not any(weights) or len(mean.products) != PRODUCT_BYTES * len(weights):
            return math.nan
        if not np.isfinite(rows_C2 := np.frombuffer(mean.products, _FLOAT).reshape(-1, 2)).all():
            return math.nan
        factors_C = np.abs(rows_C2[:, 0], dtype=np.float64)
        if factors_C.max() != 1:  # guards lengthen no update, and leave the median one as it is
            return math.nan
        return math.fsum((factors_C * rows_C2[:, 1] * weights).tolist()) / sum(weights)

    def _statement(self, mean: Mean) -> wire.MeanMade:
        run, chunk, bitmap, is_sum = self.run, mean.chunk, mean.contributors, isinstance(mean, wire.Sum)
        rms = measure_rms(run.codec if is_sum else run.result_codec, mean.data, run.grid.length(chunk))
        digest = result_digest(bitmap, mean.data)
        if not is_sum:
            self.measured[digest] = rms
        return wire.MeanMade(
            run_id=run.id,
            round=self.roster.round,
            roster=self.roster.digest,
            chunk=chunk,
            is_sum=is_sum,
            digest=digest,
            rms=rms,
            least_rms=self.limits.least_rms(chunk, bitmap),
            most_rms=MAX_QUANTISATION_GROWTH * self.limits.most_rms(chunk, bitmap),
            products=mean.products and chunk_digest(mean.products),
            agreement=self._agreement(mean) if run.checks_means and rms > ZERO_RMS else 1.0,
        )

    def _may_own(self, peer: PeerId, chunk: int) -> bool:
        """Whether a peer is the first owner of a chunk's result, or one of its heirs."""
        participant, plan = self.roster.index.get(peer), self.plan
        if participant is None:
            return False
        if plan.owner(plan.root, chunk, frozenset()) == participant:
            return True
        return plan.owner(plan.root, chunk, plan.root.participants - {participant}) == participant


def _keep_agreement(true_n: Vector, mean_n: Vector, codec: Codec, most_rms: float) -> None:
    """Rescales a mean in the rare case that quantising would make it fail: few bits shrink a sparse one by a third."""
    codec.decode_into(codec.encode(mean_n), sent_n := scratch(mean_n.size), is_checked=True)
    if (rms := rms_of(sent_n)) > ZERO_RMS / 2:
        agreement, (least, most) = float(np.dot(true_n, sent_n)) / (rms * rms * sent_n.size), _OWN_AGREEMENTS
        if agreement < least:
            mean_n *= np.float32(agreement / least)
        elif agreement > most:
            mean_n *= np.float32(max(1.0, min(agreement / most, _NEAR_LIMIT * most_rms / rms)))


def _is_minor(lost_n: Vector, with_loss_n: Vector) -> bool:
    whole = squares(with_loss_n)
    along = abs(float(np.dot(lost_n, with_loss_n)))
    return squares(lost_n) <= _MAX_LOSS**2 * whole and along <= _MAX_LOSS_ALONG * whole


def _subject(made: wire.MeanMade) -> tuple[int, bytes, int, bool, bytes, bytes]:
    return made.round, made.roster, made.chunk, made.is_sum, made.digest, made.products

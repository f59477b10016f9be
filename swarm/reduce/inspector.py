"""Signs this peer's means, and checks those of other owners against the round's limits (`swarm.chain.lengths`).

    an honest owner   scales its mean down to the limit, encodes it, measures the bytes, and signs
    a receiver        checks the signature, measures the bytes, and refuses a mean of more than twice the limit

Quantising makes no vector twice as long. So no updates, however wrong, can make an honest owner fail the check.
Secure sums have no such check, since their owners cannot read a mean.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

import msgspec
import numpy as np

from swarm.chain.lengths import Limits
from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run, quantised
from swarm.chain.seat import is_proof, read_made
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.delivery import Rounding
from swarm.reduce.open_sums import ClosedSum
from swarm.reduce.plan import ReducePlan
from swarm.vector.blocks import BlockCodec
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Buffer, Vector, squares
from swarm.vector.kernels import kernels
from swarm.vector.turns import on_loop, scratch

QUANTISED = 2.0
"""Quantising makes a vector at most this many times as long."""
_ZEROED = 64.0
"""Quantising makes a vector at most this many times as short."""

Mean = TypeVar("Mean", wire.ChunkResult, wire.Sum)


class WrongMeanError(ProtocolError):
    """An owner has signed a mean that no honest owner makes."""


def rms_of(values_n: Vector) -> float:
    with np.errstate(over="ignore", invalid="ignore"):
        return math.sqrt(squares(values_n) / values_n.size)


def measure(codec: Codec, data: Buffer, elements: int) -> float:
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
    most = quantised(codec, length / root)
    if not len(data) or codec.is_within(data, mean_n.size, most):
        return length
    before, after = rms_of(mean_n), measure(codec, data, mean_n.size)
    return after * root if before <= most and after <= QUANTISED * before else length


def fault_of(chunk: int, rms: float, least_rms: float, most_rms: float) -> str:
    """Describes a mean with a wrong length; empty if the length is within the limits."""
    if least_rms <= rms <= most_rms:
        return ""
    if not math.isfinite(rms):
        return f"for chunk {chunk} is not made of numbers"
    if rms < least_rms:
        return f"for chunk {chunk} is all zeros"
    return f"for chunk {chunk} has the length {rms:.3g}, and the limit is {most_rms:.3g}"


def stated_fault(made: wire.MeanMade) -> str:
    """Describes the fault that a statement proves; empty if it proves none."""
    return fault_of(made.chunk, made.rms, made.least_rms, made.most_rms)


@dataclass(eq=False)
class Inspector:
    """One peer's signatures and checks in one attempt."""

    run: Run
    roster: Roster
    plan: ReducePlan
    limits: Limits
    identity: Identity
    on_refused: Callable[[wire.Sealed, str], None]
    """Called with the statement and the fault of each wrong mean, also of this peer's own."""

    def __post_init__(self) -> None:
        self.measured: dict[bytes, float] = {}
        """The lengths of results by digest, so that the vote need not decode them again."""
        self.own_fault = ""
        """The first wrong result of this peer itself, in words."""

    def bounded(self, chunk: int, taken: ClosedSum, rounding: Rounding | None, share: float = 1.0) -> ClosedSum:
        """Brings a closed sum within the limits, in place. Zeros in a busy chunk count no update.

        A mean that is far longer than its updates is this machine's own fault. It stays as it is, so that it is found.
        """
        bitmap, mean_n = self.roster.bitmap(taken.counted), taken.values_n
        rms, most = rms_of(mean_n), self.limits.most_rms(chunk, bitmap)
        if not math.isfinite(rms) or rms > max(most, QUANTISED * taken.length_of_updates / math.sqrt(mean_n.size)):
            return taken
        if rounding is not None and taken.counted:
            rounding.add_loss(chunk, mean_n, share)
            rms = rms_of(mean_n)
        if rms > most:
            np.multiply(mean_n, np.float32(most / rms), out=mean_n)
        is_zero = min(rms, most) < _ZEROED * self.limits.least_rms(chunk, bitmap)
        return ClosedSum(frozenset(), np.zeros_like(mean_n)) if is_zero else taken

    def signed(self, mean: Mean) -> Mean:
        """This peer's own mean with its statement. A wrong one is signed too: that is how others learn of the fault."""
        made = self._statement(mean)
        sealed = wire.seal(self.identity, made)
        if is_proof(made):
            on_loop(self.on_refused, sealed, stated_fault(made))
            if not made.is_sum:
                self.own_fault = self.own_fault or stated_fault(made)
        return msgspec.structs.replace(mean, made=sealed)

    def check(self, mean: Mean, sender: PeerId) -> tuple[bytes, float]:
        """Checks another owner's mean, which `sender` may have passed on. Returns its digest and length.

        Raises:
            WrongMeanError: its length is wrong. Its maker has been reported.
            ProtocolError: no owner of the chunk has signed these bytes for this roster.
        """
        if mean.made is None:
            raise ProtocolError("a mean without its owner's signature")
        stated, maker, own = read_made(mean.made, self.run.id), mean.made.author, self._statement(mean)
        if _subject(stated) != _subject(own):
            if maker == sender:  # no proof for others, but this peer knows who is at the other end
                on_loop(self.on_refused, mean.made, f"for chunk {mean.chunk} is not the one that it has signed")
            raise ProtocolError("a mean that is not the one that its owner has signed")
        if not (maker == sender if own.is_sum else self._may_own(maker, mean.chunk)):
            raise ProtocolError("a mean that another peer than an owner of its chunk has signed")
        if fault := stated_fault(own):
            on_loop(self.on_refused, mean.made, fault)
            raise WrongMeanError(f"the mean of {maker} {fault}")
        return own.digest, own.rms

    def _statement(self, mean: Mean) -> wire.MeanMade:
        run, chunk, bitmap, is_sum = self.run, mean.chunk, mean.contributors, isinstance(mean, wire.Sum)
        rms = measure(run.codec if is_sum else run.result_codec, mean.data, run.grid.length(chunk))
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
            most_rms=QUANTISED * self.limits.most_rms(chunk, bitmap),
        )

    def _may_own(self, peer: PeerId, chunk: int) -> bool:
        """Whether a peer is the first owner of a chunk's result, or one of its heirs."""
        seat, plan = self.roster.index.get(peer), self.plan
        if seat is None:
            return False
        if plan.owner(plan.root, chunk, frozenset()) == seat:
            return True
        return plan.owner(plan.root, chunk, plan.root.seats - {seat}) == seat


def _subject(made: wire.MeanMade) -> tuple[int, bytes, int, bool, bytes]:
    return made.round, made.roster, made.chunk, made.is_sum, made.digest

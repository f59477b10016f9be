"""Signs this peer's means, and checks those of other owners against the round's limits (`swarm.chain.lengths`).

A mean is either a *result*, the final mean of a chunk, or a *sum*, a group's mean on its way to a higher owner. Its
*length* is its size as a root mean square, or as a Euclidean norm where a name has `length` rather than `rms`.

An honest owner scales its mean down to the limit (`mean_limiting.py`), encodes it, measures the root mean square of the
encoding, and signs a *statement* (`wire.MeanMade`) with these figures. A receiver verifies the signature, measures the
same bytes, and refuses a mean of more than twice the limit. Quantising never doubles a vector's length, so no updates,
however wrong, can make an honest owner fail this check. Secure sums have no such limits.

A length says nothing about the direction. The statement therefore also names the mean's inputs (`input_lists.py`), from
which voters recompute it.

Shape letter: n elements of a chunk.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

import msgspec

from swarm.chain.lengths import MeanLimits
from swarm.chain.owner_statements import is_proof, read_statement
from swarm.chain.records import check_contributors
from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run, max_quantised_norm
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.delivery import AuxiliaryResidual, Delivery
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.mean_limiting import MAX_QUANTISATION_GROWTH, MeanLimiter, rms_of
from swarm.reduce.open_sums import ClosedSum
from swarm.reduce.plan import ReducePlan
from swarm.vector.blocks import BlockCodec
from swarm.vector.codec_base import Codec
from swarm.vector.digest import chunk_digest
from swarm.vector.grid import Buffer, Vector
from swarm.vector.kernels import kernels
from swarm.vector.threads import on_loop, scratch

PRODUCT_BYTES = 8
"""The size of one contributor's row in a mean's `products`, for which every frame has room."""

type Mean = wire.ChunkResult | wire.Sum
"""The two frames in which an owner sends the mean of a chunk."""


class WrongMeanError(ProtocolError):
    """An owner has signed a mean that no honest owner would compute."""


def measure_rms(codec: Codec, data: Buffer, elements: int) -> float:
    """Return the root mean square of an encoded mean, or NaN if the bytes are not a valid encoding."""
    try:
        if isinstance(codec, BlockCodec):
            return math.sqrt(kernels.squares(*codec.parse(data, elements)) / elements)
        mean_n = scratch(elements)
        codec.decode_into(data, mean_n)
    except ProtocolError:
        return math.nan
    return rms_of(mean_n)


def stated_length(codec: Codec, mean_n: Vector, data: Buffer, length: float) -> float:
    """Return the length to send with a group's mean `mean_n`, whose encoding is `data`.

    This is normally `length`, the mean norm of the group's updates. However, int4 may round most values of a block up,
    so that the owner above would find the encoding too long. In that case it is the norm of the encoding. An excess
    that rounding cannot explain is not covered up, so that such a mean is refused.
    """
    length_per_rms = math.sqrt(mean_n.size)
    accepted_rms = max_quantised_norm(codec, length / length_per_rms)
    if not len(data) or codec.is_within(data, mean_n.size, accepted_rms):
        return length

    exact_rms = rms_of(mean_n)
    encoded_rms = measure_rms(codec, data, mean_n.size)
    if exact_rms <= accepted_rms and encoded_rms <= MAX_QUANTISATION_GROWTH * exact_rms:
        return encoded_rms * length_per_rms
    return length


def describe_length_fault(chunk: int, rms: float, min_rms: float, max_rms: float) -> str:
    """Describe what is wrong with a mean's length, to complete "the mean ...", or return "" if it is within limits."""
    if min_rms <= rms <= max_rms:
        return ""
    if not math.isfinite(rms):
        return f"for chunk {chunk} is not made of numbers"
    if rms < min_rms:
        return f"for chunk {chunk} is all zeros"
    return f"for chunk {chunk} has the length {rms:.3g}, and the limit is {max_rms:.3g}"


def describe_proven_fault(statement: wire.MeanMade) -> str:
    """Describe the fault that a statement's own figures prove, or return "" if they prove none."""
    if not is_proof(statement):
        return ""
    chunk = statement.chunk
    length_fault = describe_length_fault(chunk, statement.rms, statement.min_rms, statement.max_rms)
    if length_fault:
        return length_fault
    return f"for chunk {chunk} is not the mean of the updates: their agreement is {statement.agreement:.2f}, not 1"


@dataclass(eq=False)
class Inspector:
    """Signs and checks means for one peer in one attempt. Its methods may run in threads."""

    run: Run
    roster: Roster
    plan: ReducePlan
    limits: MeanLimits | None
    """None for secure sums, whose means are only signed."""
    identity: Identity
    on_refused: Callable[[wire.Sealed, str], None]
    """Called with the signed statement and the fault of each wrong mean, including this peer's own."""

    _limiter_type: ClassVar[type[MeanLimiter]] = MeanLimiter

    def __post_init__(self) -> None:
        self.measured: dict[bytes, float] = {}
        """The root mean square of each result, by digest, so that the vote need not decode it again."""
        self.leaders_faults: dict[bytes, str] = {}
        """The faults of the leader's own wrong results, by digest, in case it proposes them anyway."""
        self.miscounted: dict[PeerId, tuple[int, wire.Sealed, bytes]] = {}
        """For each owner, the chunk, statement and contributors of its first result that counts too few updates."""
        self.own_fault = ""
        """The fault of the first wrong result that this peer has computed itself, if any."""

    # --- this peer's own means ----------------------------------------------------------------------------------------

    def apply_limits(
        self,
        chunk: int,
        closed: ClosedSum,
        residual: AuxiliaryResidual | None,
        share: float = 1.0,
        codec: Codec | None = None,
    ) -> ClosedSum:
        """Make a mean pass the receivers' checks, as `MeanLimiter` describes. The default codec is that of results."""
        assert self.limits is not None
        limiter = self._limiter_type(self.run, self.roster, self.limits)
        return limiter.limit(chunk, closed, codec=codec or self.run.result_codec, residual=residual, share=share)

    def attach_products[M: (wire.ChunkResult, wire.Sum)](self, mean: M, updates: GuardedSum | None) -> M:
        """Return this peer's mean unchanged. Only the check by inner products attaches any."""
        return mean

    def sign[M: (wire.ChunkResult, wire.Sum)](self, mean: M, inputs: bytes = b"", arrived: bytes = b"") -> M:
        """Return this peer's mean with a signed statement. A wrong mean is signed too, so that others learn of it.

        `inputs` and `arrived` are the fields of `wire.MeanMade`.
        """
        statement = msgspec.structs.replace(self._statement(mean), inputs=inputs, arrived=arrived)
        sealed = wire.seal(self.identity, statement)
        if is_proof(statement):
            fault = describe_proven_fault(statement)
            on_loop(self.on_refused, sealed, fault)
            if not statement.is_sum and not self.own_fault:
                self.own_fault = fault
        return msgspec.structs.replace(mean, made=sealed)

    # --- the means of other owners ------------------------------------------------------------------------------------

    def check(self, mean: Mean, sender: PeerId) -> tuple[bytes, float]:
        """Check another owner's mean, which `sender` may only have relayed. Return its digest and root mean square.

        Raises:
            WrongMeanError: The mean's length or agreement is wrong. Its author has been reported.
            ProtocolError: No owner of the chunk has signed these bytes for this roster.
        """
        if mean.made is None:
            raise ProtocolError("a mean without its owner's signature")
        claimed = read_statement(mean.made, self.run.id)
        author = mean.made.author
        observed = self._statement(mean)

        if claimed.roster != observed.roster:
            # Its author may be honest, because a faulty leader can send each peer another roster.
            raise ProtocolError("a mean that its owner has signed for another roster")
        if _subject(claimed) != _subject(observed):
            # Others could suspect a relay of changing the bytes, but this peer knows who is at the other end.
            if author == sender:
                on_loop(self.on_refused, mean.made, f"for chunk {mean.chunk} is not the one that it has signed")
            raise ProtocolError("a mean that is not the one that its owner has signed")

        # Results are relayed down the plan's tree, whereas a sum always comes straight from its author.
        is_by_owner = author == sender if observed.is_sum else self._may_own_result(author, mean.chunk)
        if not is_by_owner:
            raise ProtocolError("a mean that another peer than an owner of its chunk has signed")

        # The verdict rests on this peer's own measurements, never on the figures that the author claims.
        fault = describe_proven_fault(observed)
        if not fault and not observed.is_sum:
            fault = self._describe_wrong_contributors(mean)
            if fault:
                self.miscounted.setdefault(author, (mean.chunk, mean.made, mean.contributors))
        if fault:
            if author == self.roster.ballot.leader:
                self.leaders_faults[observed.digest] = fault
            on_loop(self.on_refused, mean.made, fault)
            raise WrongMeanError(f"the mean of {author} {fault}")
        return observed.digest, math.nan if self.limits is None else observed.rms

    def _describe_wrong_contributors(self, result: Mean) -> str:
        """Describe why no value may have a result's contributors, or return "" if one may.

        Refusing such a result at once lets the owner's heir replace it. It would otherwise fail the whole attempt.
        """
        try:
            check_contributors(self.run, self.roster, [result.contributors])
        except ProtocolError:
            return f"for chunk {result.chunk} counts too few of the updates"
        return ""

    def compare(self, result: wire.ChunkResult, own_index: int, delivery: Delivery, rms: float) -> None:
        """Do nothing. Only the check by inner products compares a result's figures with this peer's update."""

    def _may_own_result(self, peer: PeerId, chunk: int) -> bool:
        """Return whether a peer is a chunk's first owner in the root group, or would take over if others failed."""
        plan = self.plan
        index = self.roster.index.get(peer)
        if index is None:
            return False
        if plan.owner(plan.root, chunk, frozenset()) == index:
            return True
        everyone_else = plan.root.indices - {index}
        return plan.owner(plan.root, chunk, failed=everyone_else) == index

    # --- measuring ----------------------------------------------------------------------------------------------------

    def _statement(self, mean: Mean) -> wire.MeanMade:
        """Measure an encoded mean, and return the statement that an honest owner would sign for it."""
        run = self.run
        is_sum = isinstance(mean, wire.Sum)
        digest = result_digest(mean.contributors, mean.data)
        if self.limits is None:
            return wire.MeanMade(
                run.id, self.roster.round, self.roster.digest, mean.chunk, is_sum, digest, 0.0, 0.0, 0.0
            )

        rms = measure_rms(self._codec_of(mean), mean.data, run.grid.length(mean.chunk))
        if not is_sum:
            self.measured[digest] = rms

        return wire.MeanMade(
            run_id=run.id,
            round=self.roster.round,
            roster=self.roster.digest,
            chunk=mean.chunk,
            is_sum=is_sum,
            digest=digest,
            rms=rms,
            min_rms=self.limits.min_rms(mean.chunk, mean.contributors),
            max_rms=MAX_QUANTISATION_GROWTH * self.limits.max_rms(mean.chunk, mean.contributors),
            products=chunk_digest(mean.products) if mean.products else b"",
            agreement=1.0,
        )

    def _codec_of(self, mean: wire.ChunkResult | wire.Sum) -> Codec:
        return self.run.codec if isinstance(mean, wire.Sum) else self.run.result_codec


def _subject(statement: wire.MeanMade) -> tuple[int, bytes, int, bool, bytes, bytes]:
    """Return the fields that say which mean a statement is about, as opposed to its measurements."""
    return statement.round, statement.roster, statement.chunk, statement.is_sum, statement.digest, statement.products

"""Implements the summing schemes of charters without `reduce.verified`, in which nobody recomputes a mean."""

from collections.abc import Sequence

from swarm.chain.lengths import Lengths
from swarm.chain.roster import Roster
from swarm.chain.voter_set import VoterSet
from swarm.charter.manifest import QualityVotes
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.legacy.ungrouped_sums.scheme import SecureSumsWithoutGroups
from swarm.net import wire
from swarm.reduce.delivery import Delivery
from swarm.reduce.inspector import Inspector, Mean
from swarm.reduce.mean_limiting import MeanLimiter, rms_of
from swarm.reduce.open_sums import ClosedSum
from swarm.reduce.plan import ReducePlan
from swarm.round.checking.suspects import Suspects
from swarm.round.schemes.plain import PlainMeans
from swarm.round.schemes.scheme import SummingScheme
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Vector
from swarm.vector.stored import Int8Chunks

_PATIENT_ATTEMPTS = 3
"""For this many attempts, leaders propose an earlier value again even if they can tell that it was not decided."""


class UnverifiedDelivery(Delivery):
    """A delivery whose owner adds its own part to a mean without quantising it."""

    def settle_chunk(self, chunk: int, residual: Int8Chunks, *, digest: bytes, group_bitmap: bytes) -> None:
        if self._mean_ids.get(chunk) in (digest, group_bitmap):
            residual.take(chunk, self._mean_errors)
        else:
            super().settle_chunk(chunk, residual, digest=digest, group_bitmap=group_bitmap)


class UnverifiedLimiter(MeanLimiter):
    """A limiter that adds an auxiliary peer's error as it is, because nobody asks to see it."""

    def _adjust(
        self, closed: ClosedSum, error_n: Vector | None, codec: Codec, *, rms: float, max_rms: float
    ) -> tuple[ClosedSum, float]:
        if error_n is not None:
            closed.values_n[:] += error_n
            rms = rms_of(closed.values_n)
        return super()._adjust(closed, None, codec, rms=rms, max_rms=max_rms)


class UnverifiedInspector(Inspector):
    """An inspector that neither states nor checks what a mean was made of."""

    _limiter_type = UnverifiedLimiter

    def sign[M: (wire.ChunkResult, wire.Sum)](self, mean: M, inputs: bytes = b"", arrived: bytes = b"") -> M:
        return super().sign(mean)

    def _describe_wrong_contributors(self, result: Mean) -> str:
        return ""


class _Unverified(SummingScheme):
    def _avoided_owners(self, roster: Roster, voter_set: VoterSet) -> frozenset[PeerId]:
        return frozenset()

    def find_undelivered(self, roster: Roster, results: Sequence[wire.ChunkResult]) -> frozenset[PeerId]:
        return frozenset()

    def abandons_undecided_value(self, attempt: int) -> bool:
        # If a value that omits quality votes were proposed again, members that missed the omission could pass it. And
        # after several failed attempts, a voter may be reporting a value whose results nobody has.
        return isinstance(self.run.charter.quality, QualityVotes) or attempt > _PATIENT_ATTEMPTS


class UnverifiedMeans(_Unverified, PlainMeans):
    """Plain means of which only the length is checked."""

    _delivery_type = UnverifiedDelivery
    _inspector_type = UnverifiedInspector


class UnverifiedSecureSums(_Unverified, SecureSumsWithoutGroups):
    """Secure sums that nobody signs. They need no inspector, because masked sums have no meaningful norm."""

    def create_inspector(
        self, roster: Roster, plan: ReducePlan, lengths: Lengths, identity: Identity, suspects: Suspects
    ) -> None:
        return None

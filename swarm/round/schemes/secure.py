"""The summing scheme of secure sums, in which owners add up updates that they cannot read (`swarm.reduce.secure`).

A secure sum waits for every update that a join announces. Once this peer has helped to unmask such a sum, its offer is
*spent*, and must not enter a second one.

Shape letter: K blocks of the model, each of which is clipped to a range of its own.
"""

from collections.abc import Sequence

from swarm.chain.lengths import Lengths, MeanLimits
from swarm.chain.records import Value
from swarm.chain.roster import Roster, read_roster
from swarm.chain.voter_set import VoterSet
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.reduce.grouping import count_members, divide_roster
from swarm.reduce.input_lists import VerifiedList, verify_list
from swarm.reduce.inspector import Inspector
from swarm.reduce.kept_inputs import KeptInputs
from swarm.reduce.plan import ReducePlan
from swarm.reduce.recomputation import Recomputation
from swarm.reduce.reduction import PlainSums
from swarm.reduce.secure.protocol import IN_GROUPS, MaskingProtocol
from swarm.reduce.secure.recomputation import check_sums_of_groups
from swarm.round.checking.suspects import Suspects
from swarm.round.outcome import Offer
from swarm.round.schemes.length_bound import check_mean_length
from swarm.round.schemes.masking import Masking
from swarm.round.schemes.scheme import UNKNOWN_RANGES, SummingScheme
from swarm.round.schemes.summing_peer import SummingPeer
from swarm.vector.grid import Vector
from swarm.vector.secure_codes import pack_ranges, unpack_ranges


class SecureSums(SummingScheme):
    """What all secure sums have in common. `SummingScheme` describes the methods."""

    min_members = SECURE_MEMBERS
    protocol: MaskingProtocol

    async def measure_update(self, peer: SummingPeer, offer: Offer) -> None:
        if not offer.is_withheld:
            await peer.local.gate.measure_update(offer.x_N, self.run.grid, offer.rms)

    def announce_update(self, peer: SummingPeer, ballot: wire.Ballot, offer: Offer) -> tuple[bool, bytes]:
        if offer.is_spent or peer.is_withheld(offer) or offer.is_short:
            return False, b""
        # Everybody knows that an update without tokens is zero. As the third in a sum, it would not hide the other two.
        if offer.tokens <= 0 or not peer.masks.may_contribute(self.run, peer.replica.round):
            return False, b""
        return True, peer.masks.mask_key(ballot)

    def _owner_limits(self, roster: Roster, voter_set: VoterSet) -> None:
        """Set no limits, because masking groups must not shrink to fit their owners' links."""

    async def create_sums(
        self,
        peer: SummingPeer,
        roster: Roster,
        plan: ReducePlan,
        offer: Offer | None,
        limits: MeanLimits | None,
        kept: KeptInputs | None,
    ) -> PlainSums:
        masking = Masking(peer.local, self.run, self.protocol, peer.masks, roster, plan, self._require_ranges(peer))
        masking.report_left_out()
        masked_offer = offer if offer is not None and masking.admits(offer) else None
        masking_group = masking.masking_groups.summed_by(plan.neighbours(roster.index[peer.local.me]))
        contribution = await peer.ask_gate(
            roster, plan, masked_offer, masked_among=count_members(roster, masking_group)
        )
        driver = masking.make_driver(masked_offer)
        return self.protocol.sums(self.run, roster, contribution, driver, peer.replica.residuals, kept)

    def create_inspector(
        self, roster: Roster, plan: ReducePlan, lengths: Lengths, identity: Identity, suspects: Suspects
    ) -> Inspector | None:
        # Masked sums have no meaningful norm, so they get no limits.
        return Inspector(self.run, roster, plan, None, identity, suspects.refuse)

    def create_recomputation(self, roster: Roster, ranges: bytes | None) -> Recomputation:
        return self.protocol.recomputation(self.run, roster, ranges)

    def ranges(self, peer: SummingPeer, round_number: int) -> bytes | None:
        return peer.masks.packed_ranges(self.run, round_number)

    def _require_ranges(self, peer: SummingPeer) -> Vector:
        """Return the ranges of the open round, or raise ProtocolError if this peer does not know them."""
        ranges_K = peer.masks.ranges(peer.replica.run, peer.replica.round)
        if ranges_K is None:
            raise ProtocolError(UNKNOWN_RANGES)
        return ranges_K


class SecureSumsInGroups(SecureSums):
    """Secure sums of one byte, in groups that survive dropouts (`aggregation.group_size`)."""

    protocol = IN_GROUPS

    def member_to_leave_out(self, peer: SummingPeer) -> str:
        return peer.failed_sums.member_to_leave_out(self.run, peer.reduction)

    def learn_from_record(self, peer: SummingPeer) -> None:
        peer.failed_sums.learn_from_record(self.run, peer.reduction)

    def leaves(self, roster: Roster) -> tuple[frozenset[int], ...]:
        return divide_roster(self.run, roster).leaves

    def _avoided_owners(self, roster: Roster, voter_set: VoterSet) -> frozenset[PeerId]:
        left_out = divide_roster(self.run, roster).left_out
        peers_left_out = {entry.peer for entry in roster.participants if entry.member == left_out}
        return super()._avoided_owners(roster, voter_set) | peers_left_out

    def verify_list(self, data: bytes, roster: Roster, chunk: int, owner: int) -> VerifiedList:
        return verify_list(data, self.run, roster, chunk, owner, check_sums_of_groups)

    def next_ranges(self, peer: SummingPeer, from_mean: bytes, contributors: Sequence[bytes]) -> bytes:
        """Let a chunk without contributors keep its ranges, because it says nothing about the size of updates."""
        empty_chunks = [chunk for chunk, bitmap in enumerate(contributors) if not any(bitmap)]
        if not empty_chunks:
            return from_mean
        codes = self.run.secure_codes
        current_K = self._require_ranges(peer)
        next_K = unpack_ranges(from_mean, current_K.size).copy()
        for chunk in empty_chunks:
            bounds = self.run.grid.bounds(chunk)
            codes.ranges_of(next_K, bounds)[:] = codes.ranges_of(current_K, bounds)
        return pack_ranges(next_K)

    def check_counted(self, peer: SummingPeer, roster: Roster, contributors: Sequence[bytes]) -> None:
        grouping = divide_roster(self.run, roster)
        if not all(grouping.may_count(frozenset(roster.contributors(bitmap))) for bitmap in set(contributors)):
            raise ProtocolError("a chunk with too few of a masking group's members, or one that was left out")

    async def check_length(
        self, peer: SummingPeer, value: Value, results: Sequence[Buffer], ballot: wire.Ballot, offer: Offer
    ) -> None:
        """Compare a new value's mean with this peer's update. One from an earlier attempt may be decided already."""
        roster = read_roster(value.roster, peer.replica.run_of(value), value.base_digest)
        if roster.ballot == ballot:
            await check_mean_length(self.run, roster, results, offer, self._require_ranges(peer))

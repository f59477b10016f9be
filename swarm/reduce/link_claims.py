"""Limits what a peer gains by a false claim about its link, if the charter has `weights.bounded_claims`.

Link rates are self-reported, and decide who owns chunks (`shares.py`). An owner reads the updates in its chunks and can
spoil their means, so no *party* may own more than half of a group's chunks while another party has a possible owner in
that group. A party is a member with all its peers, or a single volunteer. There are two special cases:

- The admitted peers of a run's only member are trusted, so that its server can carry a swarm of slow PCs.
- Identities are free, so all volunteers together get at most half too, provided that the admitted peers are fast enough
  for the other half.

A claim of a slow link sets the pace of all lanes (`pacing.py`), so it counts only down to a floor.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median_high

from swarm.chain.participant import Participant
from swarm.chain.run import Run
from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId
from swarm.reduce import cohorts

_MAX_TIMES_SLOWER = 4
"""Lanes are paced for no link that is more than this many times slower than the median. At that pace the others still
leave room for a link that really is slower."""


@dataclass(frozen=True)
class LinkClaimLimits:
    """The limits on the effects of link rates in one run. All arithmetic is in integers, so that all peers agree."""

    trusted_member: str | None
    """The run's only member, or None if it has several."""
    slowest_bps: int
    fastest_bps: int
    owner_bps_per_peer: int
    """The rate that an owner needs for each peer that it serves, or 0 if rounds have no fixed duration."""

    @classmethod
    def for_run(cls, run: Run) -> LinkClaimLimits | None:
        """Return the limits of a run, or None if its charter takes claims at face value."""
        if not run.bounds_claims:
            return None
        charter = run.charter
        return cls(
            trusted_member=charter.members[0].name if len(charter.members) == 1 else None,
            slowest_bps=charter.deadlines.slowest_bps,
            fastest_bps=charter.deadlines.fastest_bps,
            owner_bps_per_peer=run.owner_bps_per_peer if charter.training.round_seconds else 0,
        )

    def owners_to_halve(
        self, participants: Sequence[Participant], shares: Mapping[int, int], peers: int
    ) -> frozenset[int]:
        """Return the candidates whose shares must together be cut to half, which are usually none.

        Args:
            participants: The roster's entries.
            shares: The share of every possible owner in a group, by roster index. It may be 0.
            peers: The size of the group.
        """
        half = (sum(shares.values()) + 1) // 2  # rounded up, since two parties cannot halve an odd number of chunks

        volunteers = frozenset(index for index in shares if participants[index].member == OPEN_MEMBER)
        admitted = [participants[index] for index in shares if index not in volunteers]
        if sum(shares[index] for index in volunteers) > half and self._can_serve_half(admitted, peers):
            return volunteers

        parties: dict[tuple[str, PeerId | None], list[int]] = {}
        for index in shares:
            participant = participants[index]
            volunteer = participant.peer if index in volunteers else None
            parties.setdefault((participant.member, volunteer), []).append(index)
        if len(parties) == 1:
            return frozenset()

        for (member, _), indices in parties.items():
            if member != self.trusted_member and sum(shares[index] for index in indices) > half:
                return frozenset(indices)
        return frozenset()

    def _can_serve_half(self, owners: Sequence[Participant], peers: int) -> bool:
        """Return whether these owners' links suffice for half of a group's chunks, within a timed round."""
        if not self.owner_bps_per_peer:
            return False
        measured_bps = (min(owner.up_bps, owner.down_bps, self.fastest_bps) for owner in owners)
        rates_bps = [rate or self.slowest_bps for rate in measured_bps]
        return cohorts.can_serve(rates_bps, (peers + 1) // 2, self.owner_bps_per_peer)

    def min_paced_bps(self, rates_bps: Sequence[int]) -> int:
        """Return the slowest link for which lanes slow down, given the rates of a group's owners (0 if unknown)."""
        known_bps = [min(rate, self.fastest_bps) for rate in rates_bps if rate > 0]
        if not known_bps:
            return self.slowest_bps
        return max(self.slowest_bps, median_high(known_bps) // _MAX_TIMES_SLOWER)

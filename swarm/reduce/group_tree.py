"""Divides the peers of a region into the groups that average among themselves, and picks each group's chunk owners.

Up to 64 peers form a single *leaf group*, in which faster peers own more chunks (`shares.py`). A larger region is
divided into several leaf groups, called *cohorts*. These are equally large, unless the charter sets `round_seconds`.
In that case each is as large as the links of its *team* of owners allow (`cohorts.py`).

An owner can spoil its means, so *proven* peers are preferred. These are all peers but the volunteers that have helped
in only a few rounds. If an owner fails, the group's other candidates, its *heirs*, take over (`plan.py`). Rates are
self-reported, so a charter may limit each party to half of the chunks (`link_claims.py`).
"""

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cached_property

from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId
from swarm.reduce import cohorts
from swarm.reduce.link_claims import LinkClaimLimits
from swarm.reduce.shares import OwnerLimits, interleave, owner_shares, round_to_chunks

MAX_GROUP_PEERS = 64
"""A region with more peers than this is divided into cohorts."""


@dataclass(frozen=True, eq=False)
class Group:
    """A node of the plan's tree: peers, or child groups, that average among themselves."""

    indices: frozenset[int]
    """All peers in this group, including those of its children."""
    children: tuple[Group, ...] = ()
    """The child groups, of which a leaf group has none."""
    candidates: tuple[int, ...] = ()
    """In a leaf group, the peers that may own chunks. They are dialable, unless the group has only one peer."""
    first_owners: tuple[int, ...] = ()
    """In a leaf group, the first owner of each chunk. Empty if there are no candidates."""
    vector_bps: float | None = None
    """If the owners have unequal shares, the rate for a whole vector at which all lanes finish together."""
    first_children: tuple[int, ...] = ()
    """If the children are cohorts sized by their links, the one that is first for each chunk. Otherwise empty."""

    @cached_property
    def owned(self) -> Counter[int]:
        """In a leaf group, the number of chunks of which each peer is the first owner."""
        return Counter(self.first_owners)

    @property
    def senders(self) -> int:
        """The number of peers that send each chunk to the parent group: the owner, or everyone if there is none."""
        if self.children or self.first_owners:
            return 1
        return len(self.indices)


class GroupBuilder:
    """Builds the groups of one roster, whose indices identify its peers. The arguments are those of `ReducePlan`."""

    def __init__(
        self,
        roster: Roster,
        chunks: int,
        limits: OwnerLimits | None,
        fastest_bps: int,
        claim_limits: LinkClaimLimits | None,
        avoided: frozenset[PeerId],
    ) -> None:
        self._roster = roster
        self._refused = avoided if limits is None else avoided | limits.refused
        self._chunks = chunks
        self._limits = limits
        self._fastest_bps = fastest_bps
        self._claim_limits = claim_limits

    def build_region(self, indices: Sequence[int]) -> Group:
        """Build a region's group, which is divided into cohorts if it is large."""
        cohort_count = -(-len(indices) // MAX_GROUP_PEERS)
        if cohort_count <= 1:
            return self.build_leaf(indices)

        # Each round shuffles the peers differently. Dialable ones are dealt first, which spreads them over the cohorts.
        def dealing_order(index: int) -> tuple[bool, bytes]:
            participant = self._roster.participants[index]
            rank = hashlib.sha256(f"{self._roster.round}/{participant.peer}".encode()).digest()
            return not participant.dialable, rank

        shuffled = sorted(indices, key=dealing_order)
        if self._limits is not None and self._limits.owner_bps_per_peer:
            return self._build_region_by_links(shuffled, self._limits)

        children = tuple(self.build_leaf(sorted(shuffled[start::cohort_count])) for start in range(cohort_count))
        return Group(frozenset(indices), children)

    def _build_region_by_links(self, shuffled: Sequence[int], limits: OwnerLimits) -> Group:
        """Build a region whose cohorts are as large as their owners can carry, dealing peers in the given order."""
        eligible, proven = self._eligible_owners(shuffled)
        if not eligible:
            return self.build_leaf(sorted(shuffled))

        proven_bps = {index: self._rate_bps(index, limits, is_proven=True) for index in proven}
        unproven_bps = {
            index: self._rate_bps(index, limits, is_proven=False) for index in eligible if index not in proven
        }
        capacities = self._choose_cohort_owners(proven_bps, unproven_bps, len(shuffled), limits.owner_bps_per_peer)
        owner_teams = cohorts.form_teams(capacities, len(shuffled), MAX_GROUP_PEERS)

        # Each cohort begins with its team, and is filled up until its size is in proportion to the team's capacity.
        team_capacities = [sum(team.values()) for team in owner_teams]
        # A cohort's vacancies are capacity / total capacity x peers - team size. They serve only as weights, so they
        # are multiplied by the total capacity to stay integers.
        vacancies = [
            max(1, capacity * len(shuffled) - len(team) * sum(team_capacities))
            for capacity, team in zip(team_capacities, owner_teams, strict=True)
        ]
        cohort_indices = [list(team) for team in owner_teams]
        non_owners = [index for index in shuffled if index not in capacities]
        for index, cohort in zip(non_owners, interleave(vacancies, len(non_owners)), strict=True):
            cohort_indices[cohort].append(index)

        children = tuple(map(self._build_cohort, cohort_indices, owner_teams, strict=False))
        if len(children) == 1:
            return children[0]
        return Group(frozenset(shuffled), children, first_children=tuple(interleave(team_capacities, self._chunks)))

    def _choose_cohort_owners(
        self, proven_bps: Mapping[int, int], unproven_bps: Mapping[int, int], peers: int, peer_bps: int
    ) -> cohorts.Capacities:
        """Return the owners that `cohorts.choose_owners` picks, and further ones if a party would get over half."""
        capacities = cohorts.choose_owners(proven_bps, unproven_bps, peers, peer_bps)
        halved = self._owners_to_halve(dict.fromkeys(proven_bps, 0) | capacities, peers)
        if not halved:
            return capacities

        other_proven_bps = {index: rate for index, rate in proven_bps.items() if index not in halved}
        other_unproven_bps = {index: rate for index, rate in unproven_bps.items() if index not in halved}
        others = cohorts.choose_owners(other_proven_bps, other_unproven_bps, (peers + 1) // 2, peer_bps)
        return cohorts.in_equal_halves(others, {index: capacities[index] for index in capacities if index in halved})

    def _owners_to_halve(self, shares: Mapping[int, int], peers: int) -> frozenset[int]:
        """Return the candidates that would together own more than the half that they may."""
        if self._claim_limits is None:
            return frozenset()
        return self._claim_limits.owners_to_halve(self._roster.participants, shares, peers)

    def _rate_bps(self, index: int, limits: OwnerLimits, *, is_proven: bool) -> int:
        """Return the measured rate of a peer's link, or else the rate to assume for it."""
        participant = self._roster.participants[index]
        measured_bps = min(participant.up_bps, participant.down_bps, self._fastest_bps)
        if measured_bps:
            return measured_bps
        if participant.is_auxiliary and is_proven:
            return cohorts.SERVER_BPS
        return limits.unknown_bps

    def _build_cohort(self, indices: Sequence[int], team: cohorts.Capacities) -> Group:
        """Build a cohort whose first owners are a team. Any other proven peers in it become heirs."""
        _, proven = self._eligible_owners(indices)
        candidates = tuple(sorted({*team, *proven}))
        turns = interleave([team.get(index, 0) for index in candidates], self._chunks)
        first = tuple(candidates[turn] for turn in turns)
        return Group(frozenset(indices), candidates=candidates, first_owners=first)

    def build_leaf(self, indices: Sequence[int]) -> Group:
        """Build a leaf group whose owners share the chunks according to their rates."""
        candidates = tuple(self._choose_candidates(indices))
        if not candidates:
            return Group(frozenset(indices))

        participants = self._roster.participants
        rates_bps = [min(participants[index].up_bps, participants[index].down_bps) for index in candidates]
        weights = owner_shares(rates_bps, len(indices), self._fastest_bps)
        if self._limits is not None:
            capped_weights = self._limits.cap_at_half(weights, rates_bps, len(indices))
            if capped_weights != weights:
                weights = round_to_chunks(capped_weights, self._chunks)

        turns = interleave(weights, self._chunks)
        chunk_counts = Counter(turns)
        owned = {index: chunk_counts[position] for position, index in enumerate(candidates)}
        halved = self._owners_to_halve(owned, len(indices))
        if halved:
            weights = self._halve(owned, halved, dict(zip(candidates, rates_bps, strict=True)), len(indices))
            turns = interleave(weights, self._chunks)

        # The assignment rotates by one chunk in every round.
        rotation = self._roster.round
        first = tuple(candidates[turns[(chunk + rotation) % self._chunks]] for chunk in range(self._chunks))
        vector_bps = self._common_vector_bps(weights, rates_bps, len(indices))
        return Group(frozenset(indices), candidates=candidates, first_owners=first, vector_bps=vector_bps)

    def _halve(self, owned: Mapping[int, int], halved: Set[int], rates_bps: Mapping[int, int], peers: int) -> list[int]:
        """Return each candidate's number of chunks if those in `halved` get half, and the others share the rest."""
        cut = [index for index in owned if index in halved]
        cut_turns = interleave([owned[index] for index in cut], self._chunks // 2)

        others = [index for index in owned if index not in halved]
        # Half of the chunks cause as much traffic as all of them would among about half as many peers.
        other_weights = owner_shares([rates_bps[index] for index in others], 2 + (peers - 1) // 2, self._fastest_bps)
        other_turns = interleave(other_weights, self._chunks - len(cut_turns))

        counts = Counter(cut[turn] for turn in cut_turns) + Counter(others[turn] for turn in other_turns)
        return [counts[index] for index in owned]

    def _common_vector_bps(self, weights: Sequence[int], rates_bps: Sequence[int], peers: int) -> float | None:
        """Return the rate for a whole vector that every measured owner can sustain, or None if all shares are equal."""
        if len(set(weights)) <= 1:
            return None

        min_bps = 0 if self._claim_limits is None else self._claim_limits.min_paced_bps(rates_bps)
        sustained_bps: list[float] = []
        for weight, measured_bps in zip(weights, rates_bps, strict=True):
            if measured_bps <= 0:
                continue
            rate_bps = max(measured_bps, min_bps)
            if not weight and self._limits is not None and self._limits.vector_bps:
                # A round that is due by the clock continues without a straggler, so a slow peer that owns nothing must
                # not set the pace.
                rate_bps = max(rate_bps, self._limits.unknown_bps)
            vectors_through_link = 1 + (peers - 2) * weight / sum(weights)  # see `shares.py`
            sustained_bps.append(rate_bps / vectors_through_link)
        return min(sustained_bps, default=None)

    def _choose_candidates(self, indices: Sequence[int]) -> Sequence[int]:
        """Return the peers of a leaf group that may own chunks: the most trusted class of peers that is not empty."""
        eligible, proven = self._eligible_owners(indices)
        for candidates in (proven, eligible, self._dialable(indices)):
            if candidates:
                return candidates
        # A peer that is alone in its group owns the group's chunks, even if it is not dialable.
        return indices if len(indices) == 1 else ()

    def _eligible_owners(self, indices: Sequence[int]) -> tuple[list[int], list[int]]:
        """Return the peers that are eligible to own chunks, and those among them that are not new volunteers.

        A trainer that contributes no update is not eligible, because it has no residual to carry the quantisation error
        of its means.
        """
        participants = self._roster.participants
        eligible = [
            index
            for index in self._dialable(indices)
            if participants[index].contributes or participants[index].is_auxiliary
        ]
        unproven = () if self._limits is None else self._limits.unproven
        proven = [index for index in eligible if participants[index].peer not in unproven]
        return eligible, proven

    def _dialable(self, indices: Sequence[int]) -> list[int]:
        """Return the dialable peers, leaving out refused owners unless nobody else would remain."""
        participants = self._roster.participants
        dialable = [index for index in indices if participants[index].dialable]
        trusted = [index for index in dialable if participants[index].peer not in self._refused]
        if trusted:
            return trusted
        return dialable

"""Decides which peer owns which chunk in the all-reduce of one roster.

The plan is a tree of groups. The peers of a region form one *leaf group*, unless there are more than 64 of them. In
that case they form several leaf groups, called *cohorts*, whose parent is the region's group. The regions are the
children of the root. With a single region, or with `levels = 1`, that region's group is the root.

In a leaf group, every chunk has a first owner, followed by *heirs* that take over in a fixed order if it fails. A
parent group takes its owners from its children, which take turns at being first. The owner of a chunk in a parent
group therefore also owns that chunk in its own child group. A peer sends its part of a chunk to the owner in its leaf
group, that owner sends its sum to the owner one level up, and the root's owner computes the result.

Faster peers own more chunks. Among n peers, one that owns the share w of N bytes sends and receives
N * (1 + (n - 2) * w) bytes, and `owner_shares` finds the shares that minimise the longest transfer. If the charter sets
`round_seconds`, each cohort is as large as its owners' links allow (see `cohorts.py`).

Every peer computes the plan for itself, so the choice of owners uses only integer arithmetic on data that all share.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass
from functools import cached_property
from statistics import median_low

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import Deadlines
from swarm.identity.peer_id import PeerId
from swarm.reduce import cohorts

MAX_GROUP_PEERS = 64
"""A region with more peers than this is divided into cohorts."""
MAX_RATE_BPS = Deadlines().fastest_bps
"""The rate at which faster links are capped, unless the charter sets another."""
_EQUAL_RATES_PERCENT = 115
"""Rates within 15 % of each other count as equal, because smaller differences are measurement noise."""
_BUSY_MS_PER_S = 750
"""The milliseconds of each second of `round_seconds` that owners may spend on transferring their chunks."""


@dataclass(frozen=True)
class OwnerLimits:
    """Restrictions on who may own chunks, and how many. All rates are integers, so that all peers agree."""

    unproven: frozenset[PeerId]
    """Volunteers that have helped in too few rounds so far, and own chunks only if no other peer can."""
    vector_bps: int
    """The rate that transfers one encoded vector within a round, or 0 if rounds have no fixed duration."""
    unknown_bps: int
    """The rate to assume for a link that has not been measured yet."""
    owner_bps_per_peer: int
    """The rate that a cohort's owner needs for each of its peers, or 0 if rounds have no fixed duration."""
    refused: frozenset[PeerId] = frozenset()
    """Peers that have made wrong means, which own chunks only if no other peer is dialable."""
    fastest_bps: int = MAX_RATE_BPS

    @classmethod
    def for_run(cls, run: Run, unproven: frozenset[PeerId], refused: frozenset[PeerId] = frozenset()) -> "OwnerLimits":
        """Derive the limits from a run's charter and the size of its vectors."""
        vector_bits = 8 * max(run.encoded_bytes_total, run.part_bytes_total)
        busy_ms = int(run.charter.training.round_seconds * _BUSY_MS_PER_S)
        fastest_bps = run.charter.deadlines.fastest_bps
        unknown_bps = run.charter.deadlines.slowest_bps or fastest_bps
        if not busy_ms:
            return cls(unproven, 0, unknown_bps, 0, refused, fastest_bps)

        vector_bps = 1000 * vector_bits // busy_ms + 1
        return cls(unproven, vector_bps, unknown_bps, run.owner_bps_per_peer, refused, fastest_bps)

    def cap_at_half(self, weights: list[int], rates_bps: Sequence[int], peers: int) -> list[int]:
        """Return shares in which no owner has more than half, if the others can transfer the rest within a round.

        Without this cap, a server among home PCs would own every chunk and become their parameter server.

        Args:
            weights: The owners' shares from `owner_shares`, which are returned as they are if no cap applies.
            rates_bps: The owners' rates, with 0 for an unknown rate.
            peers: The size of the group.
        """
        if not self.vector_bps:
            return weights

        # An owner's spare rate is what remains after its own update has been transferred.
        largest = weights.index(max(weights))
        capped_bps = [min(rate or self.unknown_bps, self.fastest_bps) for rate in rates_bps]
        spare_bps = [max(0, rate - self.vector_bps) for rate in capped_bps]
        spare_bps[largest] = 0

        # By the formula at the top of this file, owning half of the chunks costs (peers - 2) / 2 vectors of traffic.
        has_over_half = 2 * weights[largest] > sum(weights)
        others_can_carry_half = 2 * sum(spare_bps) >= max(1, (peers - 2) * self.vector_bps)
        if not has_over_half or not others_can_carry_half:
            return weights

        spare_bps[largest] = sum(spare_bps)  # as much as all others together, which is half
        return spare_bps


@dataclass(frozen=True, eq=False)
class Group:
    """A node of the plan's tree: peers, or child groups, that average among themselves."""

    indices: frozenset[int]
    """All peers in this group, including those of its children."""
    children: tuple["Group", ...] = ()
    """The child groups, of which a leaf group has none."""
    candidates: tuple[int, ...] = ()
    """In a leaf group, the peers that may own chunks. They are dialable, unless the group has only one peer."""
    first: tuple[int, ...] = ()
    """In a leaf group, the first owner of each chunk. Empty if there are no candidates."""
    vector_bps: float | None = None
    """If the owners have unequal shares, the rate for a whole vector at which all lanes finish together."""
    first_children: tuple[int, ...] = ()
    """If the children are cohorts sized by their links, the one that is first for each chunk. Otherwise empty."""

    @cached_property
    def owned(self) -> Counter[int]:
        """In a leaf group, the number of chunks of which each peer is the first owner."""
        return Counter(self.first)

    @property
    def senders(self) -> int:
        """The number of peers that send each chunk to the parent group: the owner, or everyone if there is none."""
        if self.children or self.first:
            return 1
        return len(self.indices)


class ReducePlan:
    """The tree of groups for one roster, and the routes that chunks take through it.

    Args:
        roster: The round's participants, whose indices identify them here.
        chunks: The number of chunks in the vector.
        levels: 1 to treat all regions as one, or more to average within each region first.
        min_members: The number of members that a region's sum must include before it may cross a border.
        limits: Restrictions on the owners, if the run has any.
        fastest_bps: The rate at which faster links are capped.
    """

    def __init__(
        self,
        roster: Roster,
        chunks: int,
        levels: int,
        min_members: int = 1,
        limits: OwnerLimits | None = None,
        fastest_bps: int = MAX_RATE_BPS,
    ) -> None:
        self._roster = roster
        self._chunks = chunks
        self._limits = limits
        self._fastest_bps = fastest_bps

        by_region: dict[str, list[int]] = {}
        for index, participant in enumerate(roster.participants):
            region = participant.region if levels > 1 else ""
            by_region.setdefault(region, []).append(index)

        regions = tuple(self._build_region(indices) for _, indices in sorted(by_region.items()))
        if len(regions) == 1:
            self.root = regions[0]
        else:
            self.root = Group(frozenset(range(len(roster.participants))), regions)

        self._confined: set[int] = set()
        """The peers of regions with too few members. A mean that included their updates could not leave the region."""
        for indices in by_region.values():
            contributors = [index for index in indices if roster.participants[index].contributes]
            if not roster.may_cross(contributors, min_members):
                self._confined.update(indices)

        self._paths: dict[int, tuple[Group, ...]] = {}
        """For each peer, the groups from its leaf group up to the root."""
        self._record_paths(self.root, ())
        self._cycle_chunks = max(1, *(len(path[0].candidates) for path in self._paths.values()))

    # --- routes -------------------------------------------------------------------------------------------------------

    def owner(self, group: Group, chunk: int, failed: Set[int]) -> int | None:
        """Return the current owner of a chunk in a group, or None if all its possible owners are in `failed`."""
        if group.first and group.first[chunk] not in failed:
            return group.first[chunk]
        for owner in self._owners_in_order(group, chunk):
            if owner not in failed:
                return owner
        return None

    def upstream(self, index: int, chunk: int, failed: Set[int]) -> int | None:
        """Return the owner to which a peer sends its part or sum of a chunk, or None if it is the root's owner.

        Raises:
            LookupError: Every possible owner of the chunk has failed.
        """
        for group in self._paths[index]:
            owner = self.owner(group, chunk, failed)
            if owner is not None and owner != index:
                return owner
        if self.owner(self.root, chunk, failed) is None:
            raise LookupError("every peer that could own a chunk has failed")
        return None

    def scope(self, index: int, chunk: int, failed: Set[int]) -> tuple[int, Group] | None:
        """Return the level and the largest group in which a peer owns a chunk, or None if it does not own it."""
        largest = None
        for level, group in enumerate(self._paths[index]):
            if self.owner(group, chunk, failed) != index:
                break
            largest = level, group
        return largest

    def branch(self, receiver: int, sender: int) -> frozenset[int]:
        """Return the peers on whose behalf `sender` may send to `receiver`.

        This *branch* is the largest group that contains the sender but not the receiver. If both are in the same leaf
        group, it is the sender alone.
        """
        group = self._branch_group(receiver, sender)
        if group is None:
            return frozenset((sender,))
        return group.indices

    def branch_owners(self, receiver: int, sender: int, chunk: int) -> Iterator[int]:
        """Return the owners of a chunk in the sender's branch: the first owner, and then its heirs."""
        group = self._branch_group(receiver, sender)
        if group is None:
            return iter(())
        return self._owners_in_order(group, chunk)

    def represented_by(self, receiver: int, sender: int, chunk: int) -> frozenset[int]:
        """Return the peers whose updates may be in a sum of a chunk that `sender` sends to `receiver`.

        They form the largest group without the receiver in which the sender may own the chunk, and the set is empty if
        there is no such group. It can be smaller than the sender's branch, because a peer that is not dialable owns
        chunks only in a group of its own.
        """
        groups = (group for group in self._paths[sender] if group not in self._paths[receiver])
        owned_groups = (group.indices for group in groups if sender in self._owners_in_order(group, chunk))
        return max(owned_groups, key=len, default=frozenset())

    @cached_property
    def summing_groups(self) -> tuple[frozenset[int], ...]:
        """The peers of each leaf group that has owners."""
        leaves = (path[0] for path in self._paths.values())
        return tuple(dict.fromkeys(leaf.indices for leaf in leaves if leaf.first))

    @cached_property
    def depth(self) -> int:
        """The number of levels in the tree."""
        return max(len(path) for path in self._paths.values())

    def neighbours(self, index: int) -> frozenset[int]:
        """Return the peers in a peer's leaf group, including itself."""
        return self._paths[index][0].indices

    def peers_at_level(self, index: int, level: int) -> frozenset[int]:
        """Return the peers in a peer's group at a level, where 0 is its leaf group."""
        path = self._paths[index]
        return path[min(level, len(path) - 1)].indices

    def owned(self, index: int) -> list[int]:
        """Return the chunks of which a peer is the first owner in its leaf group."""
        leaf = self._paths[index][0]
        return [chunk for chunk, owner in enumerate(leaf.first) if owner == index]

    def _branch_group(self, receiver: int, sender: int) -> Group | None:
        """Return the largest group with the sender but not the receiver, or None if they share a leaf group."""
        receiver_path = self._paths[receiver]
        for group in reversed(self._paths[sender]):
            if group not in receiver_path:
                return group
        return None

    def _owners_in_order(self, group: Group, chunk: int) -> Iterator[int]:
        """Return the first owner of a chunk in a group, followed by its heirs."""
        if group.children:
            return self._parent_owners(group, chunk)
        return self._leaf_owners(group, chunk)

    def _leaf_owners(self, leaf: Group, chunk: int) -> Iterator[int]:
        if not leaf.first:
            return
        yield leaf.first[chunk]

        position = leaf.candidates.index(leaf.first[chunk])
        heirs = leaf.candidates[position + 1 :] + leaf.candidates[:position]
        # Equal owners repeat with this period, so the quotient spreads a failed owner's chunks over all its heirs.
        # That matters most for a cohort's server, whose chunks a single home PC could not inherit.
        period = len(leaf.candidates) if self._limits is None else len(leaf.owned)
        start = chunk // period
        for step in range(len(heirs)):
            yield heirs[(start + step) % len(heirs)]

    def _parent_owners(self, parent: Group, chunk: int) -> Iterator[int]:
        # Children take turns by whole cycles of owners, so that a child's chunks are spread over all its owners.
        turn = (
            parent.first_children[chunk] if parent.first_children else chunk // self._cycle_chunks + self._roster.round
        )
        start = turn % len(parent.children)
        children = parent.children[start:] + parent.children[:start]
        if self._confined:
            # A confined region owns a chunk only as a last resort.
            children = sorted(children, key=self._is_confined)

        for child in children:
            for owner in self._owners_in_order(child, chunk):
                if self._roster.participants[owner].dialable:
                    yield owner

    def _is_confined(self, group: Group) -> bool:
        """Return whether a group lies in regions with too few members for their means to cross a border."""
        return group.indices <= self._confined

    # --- traffic ------------------------------------------------------------------------------------------------------

    def contenders(self, index: int) -> int:
        """Return how many parts the slowest link transfers while each peer of a peer's leaf group delivers one.

        This is normally the size of the group. In a cohort that was sized by its links it is less, because a fast owner
        receives many parts at once, but a sender still shares its link among its lanes to all owners.
        """
        leaf = self._paths[index][0]
        root = self._paths[index][-1]
        if self._limits is None or len(root.indices) <= MAX_GROUP_PEERS:
            return len(leaf.indices)

        slowest_bps = self._limits.unknown_bps
        owner_bps = min((self._roster.participants[owner].down_bps for owner in leaf.owned), default=0)
        parts_at_owner = len(leaf.indices) * slowest_bps // max(owner_bps, slowest_bps)
        return max(len(leaf.owned), parts_at_owner)

    def lane_rate_bps(self, index: int, chunks: int) -> float | None:
        """Return the rate at which a lane of `chunks` chunks in a peer's leaf group finishes together with the others.

        The result is None if the owners have equal shares, because all links are then used equally without any limit.
        """
        vector_bps = self._paths[index][0].vector_bps
        if vector_bps is None:
            return None
        return vector_bps * chunks / self._chunks

    def vectors_through(self, index: int) -> float:
        """Return how many encoded vectors pass through a peer's link in each direction, provided that no peer fails."""
        leaf, *parents = self._paths[index]
        if not leaf.owned[index]:
            return 1.0

        # The peer sends the chunks that it does not own, and receives its own chunks from every neighbour.
        share = leaf.owned[index] / self._chunks
        vectors = (1 - share) + share * (len(leaf.indices) - 1)

        # At each level above, it keeps some of its chunks, and sends its sums of the remainder up.
        for parent in parents:
            own_child = next(child for child in parent.children if index in child.indices)
            kept_share = self._share_in_parent(parent, own_child, share)
            vectors += kept_share * sum(child.senders for child in parent.children if child is not own_child)
            vectors += share - kept_share
            share = kept_share
        return vectors

    def _share_in_parent(self, parent: Group, child: Group, share: float) -> float:
        """Return the share of all chunks that a peer owns in `parent`, given the share that it owns in `child`."""
        if parent.first_children:
            return share * len(child.indices) / len(parent.indices)

        # Children take equal turns, but confined ones are skipped as long as there are others.
        taking_turns = [sibling for sibling in parent.children if not self._is_confined(sibling)]
        if not taking_turns:
            return share / len(parent.children)
        return share / len(taking_turns) if child in taking_turns else 0.0

    # --- building the tree --------------------------------------------------------------------------------------------

    def _build_region(self, indices: Sequence[int]) -> Group:
        """Build a region's group, which is divided into cohorts if it is large."""
        cohort_count = -(-len(indices) // MAX_GROUP_PEERS)
        if cohort_count <= 1:
            return self._build_leaf(indices)

        # Each round shuffles the peers differently. Dialable ones are dealt first, which spreads them over the cohorts.
        def dealing_order(index: int) -> tuple[bool, bytes]:
            participant = self._roster.participants[index]
            rank = hashlib.sha256(f"{self._roster.round}/{participant.peer}".encode()).digest()
            return not participant.dialable, rank

        shuffled = sorted(indices, key=dealing_order)
        if self._limits is not None and self._limits.owner_bps_per_peer:
            return self._build_region_by_links(shuffled, self._limits)

        children = tuple(self._build_leaf(sorted(shuffled[start::cohort_count])) for start in range(cohort_count))
        return Group(frozenset(indices), children)

    def _build_region_by_links(self, shuffled: Sequence[int], limits: OwnerLimits) -> Group:
        """Build a region whose cohorts are as large as their owners can carry, dealing peers in the given order."""
        eligible, proven = self._eligible_owners(shuffled)
        if not eligible:
            return self._build_leaf(sorted(shuffled))

        def rate_bps(index: int) -> int:
            participant = self._roster.participants[index]
            measured_bps = min(participant.up_bps, participant.down_bps, self._fastest_bps)
            if measured_bps:
                return measured_bps
            if participant.is_auxiliary and index in proven:
                return cohorts.SERVER_BPS
            return limits.unknown_bps

        proven_bps = {index: rate_bps(index) for index in proven}
        unproven_bps = {index: rate_bps(index) for index in eligible if index not in proven}
        capacities = cohorts.choose_owners(proven_bps, unproven_bps, len(shuffled), limits.owner_bps_per_peer)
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

        children = tuple(map(self._build_cohort, cohort_indices, owner_teams))
        if len(children) == 1:
            return children[0]
        return Group(frozenset(shuffled), children, first_children=tuple(interleave(team_capacities, self._chunks)))

    def _build_cohort(self, indices: Sequence[int], team: cohorts.Capacities) -> Group:
        """Build a cohort whose first owners are a team. Any other proven peers in it become heirs."""
        _, proven = self._eligible_owners(indices)
        candidates = tuple(sorted({*team, *proven}))
        turns = interleave([team.get(index, 0) for index in candidates], self._chunks)
        first = tuple(candidates[turn] for turn in turns)
        return Group(frozenset(indices), candidates=candidates, first=first)

    def _build_leaf(self, indices: Sequence[int]) -> Group:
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
                weights = _round_to_chunks(capped_weights, self._chunks)

        # The assignment rotates by one chunk in every round.
        turns = interleave(weights, self._chunks)
        rotation = self._roster.round
        first = tuple(candidates[turns[(chunk + rotation) % self._chunks]] for chunk in range(self._chunks))
        vector_bps = self._common_vector_bps(weights, rates_bps, len(indices))
        return Group(frozenset(indices), candidates=candidates, first=first, vector_bps=vector_bps)

    def _common_vector_bps(self, weights: Sequence[int], rates_bps: Sequence[int], peers: int) -> float | None:
        """Return the rate for a whole vector that every measured owner can sustain, or None if all shares are equal."""
        if len(set(weights)) <= 1:
            return None

        sustained_bps: list[float] = []
        for weight, measured_bps in zip(weights, rates_bps, strict=True):
            if measured_bps <= 0:
                continue
            rate_bps = measured_bps
            if not weight and self._limits is not None and self._limits.vector_bps:
                # A round that is due by the clock continues without a straggler, so a slow peer that owns nothing must
                # not set the pace.
                rate_bps = max(measured_bps, self._limits.unknown_bps)
            sustained_bps.append(rate_bps / (1 + (peers - 2) * weight / sum(weights)))
        return min(sustained_bps)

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
        refused = () if self._limits is None else self._limits.refused
        dialable = [index for index in indices if participants[index].dialable]
        trusted = [index for index in dialable if participants[index].peer not in refused]
        if trusted:
            return trusted
        return dialable

    def _record_paths(self, group: Group, ancestors: tuple[Group, ...]) -> None:
        """Fill in `_paths` for all peers in a group."""
        path = (group, *ancestors)
        for child in group.children:
            self._record_paths(child, path)
        if not group.children:
            self._paths.update(dict.fromkeys(group.indices, path))


def owner_shares(rates_bps: Sequence[int], peers: int, fastest_bps: int = MAX_RATE_BPS) -> list[int]:
    """Return each owner's share of the chunks, as integer weights that minimise the longest transfer.

    Among n peers, an owner with the rate b_i and the share w_i needs a time proportional to (1 + (n - 2) w_i) / b_i.
    In the optimum the slowest owners get nothing. The others get w_i proportional to (n - 2 + k) b_i - B, where k is
    their number and B is the sum of their rates.

    Args:
        rates_bps: The owners' rates. An unknown rate is given as 0, and counts as the median of the known ones.
        peers: The number of peers that send parts and receive results, n.
        fastest_bps: The rate at which faster links are capped.
    """
    known_bps = sorted(min(rate, fastest_bps) for rate in rates_bps if rate > 0)
    if not known_bps or peers <= 2 or known_bps[-1] * 100 <= known_bps[0] * _EQUAL_RATES_PERCENT:
        return [1] * len(rates_bps)
    assumed_bps = [min(rate, fastest_bps) if rate > 0 else median_low(known_bps) for rate in rates_bps]

    # Add owners from the fastest down, for as long as the next one would get a positive share.
    total_bps = 0
    owner_count = 0
    for rate in sorted(assumed_bps, reverse=True):
        if owner_count and (peers - 2 + owner_count) * rate <= total_bps:
            break
        total_bps += rate
        owner_count += 1
    return [max(0, (peers - 2 + owner_count) * rate - total_bps) for rate in assumed_bps]


def _round_to_chunks(weights: Sequence[int], chunks: int) -> list[int]:
    """Convert the weights from `cap_at_half` to numbers of chunks, rounding the largest owner's half down."""
    largest = weights.index(max(weights))
    other_weights = list(weights)
    other_weights[largest] = 0

    counts = Counter(interleave(other_weights, chunks - chunks // 2))
    counts[largest] = chunks // 2
    return [counts[owner] for owner in range(len(weights))]


def interleave(weights: Sequence[int], turns: int) -> list[int]:
    """Return `turns` positions in `weights`, each appearing in proportion to its weight and evenly spread.

    For example, `interleave([2, 1], 6)` is `[0, 1, 0, 0, 1, 0]`.
    """
    total = sum(weights)
    counts = [turns * weight // total for weight in weights]
    # The turns that rounding has left over go to the largest weights, for which one more chunk costs the least time.
    heaviest_first = sorted(range(len(weights)), key=lambda position: (-weights[position], position))
    for position in heaviest_first[: turns - sum(counts)]:
        counts[position] += 1

    # Divide a timeline into `count` equal intervals for each position, and put a turn in the middle of each interval.
    timeline_length = 2**32
    timeline: list[tuple[int, int]] = []
    for position, count in enumerate(counts):
        for turn in range(count):
            timeline.append(((2 * turn + 1) * timeline_length // (2 * count), position))
    return [position for _, position in sorted(timeline)]

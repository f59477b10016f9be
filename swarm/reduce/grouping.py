"""Divides a roster into the groups that mask among themselves, under a charter with `aggregation.group_size`.

Each group becomes a leaf of the all-reduce's plan, so its own peers add up its masked parts and open their sum. Peers
that bring no update belong to a group too, in which they receive the results and may own chunks.

The peers of one *party* (`swarm.chain.roster`) stay together. Any peer can make its own group fail, so a member whose
peers were spread over all groups could do more harm than a member with one.

All pairs in a group mask with each other. With a sparse graph, whoever decides on dropouts could report all of a peer's
neighbours as missing, and so unmask it.

The division follows from the roster alone, so every peer computes the same one, and so can whoever checks a proof.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.rules import OPEN_MEMBER, SECURE_MEMBERS

_CACHED_ROSTERS = 4


@dataclass(frozen=True)
class Grouping:
    """The groups of one roster. Peers are identified by their indices in it."""

    roster: Roster
    leaves: tuple[frozenset[int], ...]
    """All peers of each group."""
    contributors: frozenset[int]
    """The peers that bring an update, and are not left out."""
    left_out: str
    """The member that neither contributes nor owns chunks, because sums have failed. It is usually empty."""
    min_members: int

    def leaf_of(self, index: int) -> frozenset[int]:
        """Return all peers of a peer's group."""
        return next(leaf for leaf in self.leaves if index in leaf)

    def group_of(self, index: int) -> frozenset[int]:
        """Return the contributors of a peer's group."""
        return self.leaf_of(index) & self.contributors

    def may_open(self, group: Set[int], survivors: Set[int]) -> bool:
        """Return whether the sum of some of a group's contributors may be opened, the others having dropped out."""
        if not survivors <= group:
            return False
        keeps_most = 2 * count_members(self.roster, survivors) > count_members(self.roster, group)
        return keeps_most and _count_hiding_members(self.roster, survivors) >= self.min_members

    def may_count(self, indices: Set[int]) -> bool:
        """Return whether these peers can be the contributors of a mean, which consists of opened sums of groups."""
        by_group = [(leaf & self.contributors, leaf & indices) for leaf in self.leaves]
        return all(self.may_open(group, survivors) for group, survivors in by_group if survivors)


def count_members(roster: Roster, indices: Iterable[int]) -> int:
    """Return the number of distinct members to which these peers belong."""
    return len({roster.participants[index].member for index in indices})


def _count_hiding_members(roster: Roster, indices: Set[int]) -> int:
    """Return how many members hide each other's updates in the sum of these contributors.

    Volunteers do not count, because a member could run one itself and so be two of a sum's three. Nor does a member
    with less than half of its weight in the sum. Whoever decides on dropouts could otherwise keep just one of its many
    peers, whose small share would hardly disguise another member's update.
    """
    hiding_parties = roster.parties_with_half_weight(indices)
    members = {roster.participants[index].member for index in indices if roster.parties[index] in hiding_parties}
    return len(members - {OPEN_MEMBER})


@lru_cache(_CACHED_ROSTERS)
def divide_roster(run: Run, roster: Roster) -> Grouping:
    """Return the groups of a roster. A group stays within one region, unless the charter masks across regions."""
    rule = run.secure
    assert rule is not None
    min_members = max(SECURE_MEMBERS, run.min_members)

    by_region: dict[str, list[int]] = {}
    for index, participant in enumerate(roster.participants):
        region = "" if rule.across_regions else participant.region
        by_region.setdefault(region, []).append(index)
    regions = [indices for _, indices in sorted(by_region.items())]

    left_out = _requested_member(roster)
    contributors = _contributors_without(roster, left_out)
    if all(_count_hiding_members(roster, contributors.intersection(region)) < min_members for region in regions):
        left_out = ""  # no sum would remain
        contributors = _contributors_without(roster, left_out)

    leaves: list[frozenset[int]] = []
    for region in regions:
        leaves += _divide_region(roster, region, contributors, rule.group_size, min_members)
    return Grouping(roster, tuple(leaves), contributors, left_out, min_members)


def _requested_member(roster: Roster) -> str:
    """Return the member that most joins ask to leave out, provided that more than half of the members ask for any."""
    requests = {entry.member: entry.leave_out for entry in roster.participants if entry.leave_out}
    if 2 * len(requests) <= count_members(roster, roster.index.values()):
        return ""
    counts = Counter(requests.values())
    return min(counts, key=lambda member: (-counts[member], member))


def _contributors_without(roster: Roster, left_out: str) -> frozenset[int]:
    participants = enumerate(roster.participants)
    return frozenset(index for index, entry in participants if entry.contributes and entry.member != left_out)


def _divide_region(
    roster: Roster, region: Sequence[int], contributors: frozenset[int], group_size: int, min_members: int
) -> list[frozenset[int]]:
    """Deal a region's parties into the fewest groups that have up to `group_size` contributors on average.

    The groups become larger if one of them would otherwise have too few members, or nobody who could own its chunks.
    """

    def dealing_order(party: list[int]) -> tuple[bool, bool, int, bytes, int]:
        # Members are shuffled anew in each round. Dealing the large ones first keeps the groups about equal.
        size = len(contributors.intersection(party))
        is_dialable = any(roster.participants[index].dialable for index in party)
        member = roster.participants[party[0]].member
        rank = hashlib.sha256(f"{roster.round}/{member}".encode()).digest()
        return size == 0, not is_dialable, -size, rank, party[0]

    def can_sum(leaf: frozenset[int]) -> bool:
        has_owner = any(roster.participants[index].dialable for index in leaf)
        return has_owner and _count_hiding_members(roster, leaf & contributors) >= min_members

    shuffled = sorted(roster.by_party(region), key=dealing_order)
    sizes = [len(contributors.intersection(party)) for party in shuffled if not contributors.isdisjoint(party)]
    # Further peers lead to further groups only while each of those can still afford to lose a member.
    count_for_peers = min(math.ceil(sum(sizes) / group_size), len(sizes) // (min_members + 1))
    wanted_count = max(math.ceil(len(sizes) / group_size), count_for_peers)
    for count in range(wanted_count, 1, -1):
        leaves = [frozenset(chain.from_iterable(shuffled[start::count])) for start in range(count)]
        if all(can_sum(leaf) for leaf in leaves):
            return leaves
    return [frozenset(region)]

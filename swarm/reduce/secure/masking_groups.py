"""Decides which peers of a roster mask their updates with each other.

A *masking group* is a set of peers whose pairwise masks cancel in the sum of their parts. It consists of the
contributors in one leaf group of the plan. It needs at least three distinct members, because from a sum of two, each
could compute the other's update. A peer that is in no masking group contributes nothing to this round. All peers
compute the same groups, or refuse the roster for the same reason.

The leaves are made for this (`../grouping.py`), and each group proceeds by itself.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import ProtocolError
from swarm.reduce.grouping import count_members, divide_roster
from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure.group_codes import GroupCodes
from swarm.telemetry.waiting import NEEDS_THREE_MEMBERS, waiting_for
from swarm.vector.grid import Vector
from swarm.vector.masks import group_id
from swarm.vector.secure_codes import pack_ranges


@dataclass(frozen=True)
class MaskingGroups:
    """The masking groups of one roster."""

    sum_id: bytes
    """A digest of the run, round, roster and ranges, to which all keys are bound. Statements carry it as `group`."""
    groups: tuple[frozenset[int], ...]
    """The roster indices in each group."""
    left_out: str = ""
    """The member that the sums do without, because earlier ones have failed. It is usually empty."""

    @cached_property
    def contributors(self) -> frozenset[int]:
        """The peers in any of the groups."""
        return frozenset().union(*self.groups)

    def summed_by(self, neighbours: Iterable[int]) -> frozenset[int]:
        """Return the masking group whose parts the owners in this leaf group add up, or an empty set if it has none."""
        leaf_indices = frozenset(neighbours)
        for group in self.groups:
            if group <= leaf_indices:
                return group
        return frozenset()


def form_masking_groups(run: Run, roster: Roster, plan: ReducePlan, ranges_K: Vector) -> MaskingGroups:
    """Return the masking groups of a roster, for a secure sum with the public clipping ranges `ranges_K`.

    Raises:
        ProtocolError: No group has enough members, or the weighted sum of a group could overflow.
    """
    grouping = divide_roster(run, roster)
    candidates = [leaf & grouping.contributors for leaf in plan.summing_groups]
    large_enough = [group for group in candidates if grouping.may_open(group, group)]
    groups = usable_groups(run, roster, large_enough, grouping.min_members, GroupCodes)
    sum_id = group_id(run.id, roster.round, roster.digest, pack_ranges(ranges_K))
    return MaskingGroups(sum_id, groups, grouping.left_out)


def usable_groups(
    run: Run, roster: Roster, groups: list[frozenset[int]], min_members: int, codes_type: type[GroupCodes]
) -> tuple[frozenset[int], ...]:
    """Return in order those groups whose sums may leave their regions. Each must have `min_members` members.

    Raises:
        ProtocolError: None is left, or the weighted sum of a group could overflow.
    """
    assert run.secure is not None
    if not run.secure.across_regions:
        groups = [group for group in groups if _may_cross(roster, group, groups, run.min_members)]
    if not groups:
        raise ProtocolError(_describe_shortage(run, roster, min_members))

    for group in groups:
        codes_type(run, roster, group).check_fit()
    return tuple(sorted(groups, key=min))


def _describe_shortage(run: Run, roster: Roster, min_members: int) -> str:
    """Say why a roster has no masking group, and if more members would help, whose updates are missing."""
    need = NEEDS_THREE_MEMBERS if min_members == SECURE_MEMBERS else f"secure aggregation needs {min_members} members"
    contributing = {participant.member for participant in roster.participants if participant.contributes}
    if len(contributing) < min_members:
        members = [member.name for member in run.rules.active_members]
        return waiting_for((name for name in members if name not in contributing), need)

    assert run.secure is not None
    if run.secure.across_regions:
        return f"{need}, and too few may take part in this attempt"
    shortage = f"{need} in one region, and too few are here from each"
    for region in sorted(set(roster.regions.values())):
        in_region = [index for index, entry in enumerate(roster.participants) if entry.region == region]
        shortage += describe_members_abroad(roster, in_region)
    return shortage


def describe_members_abroad(roster: Roster, in_region: Iterable[int]) -> str:
    """Return a further sentence that names the members which train in a region but do not count there, if any do."""
    contributors = [index for index in in_region if roster.participants[index].contributes]
    abroad = set(roster.parties_of(contributors)) - roster.parties_with_half_weight(contributors)
    if not abroad:
        return ""
    region = roster.participants[contributors[0]].region
    return f". Region {region} cannot count {', '.join(sorted(abroad))}, most of whose trainers are in other regions"


def _may_cross(roster: Roster, group: frozenset[int], all_groups: list[frozenset[int]], min_members: int) -> bool:
    """Return whether enough members contribute in a group's region for the region's sum to cross a border."""
    region = roster.participants[min(group)].region
    contributors = frozenset[int]().union(*all_groups)
    in_region = [index for index in contributors if roster.participants[index].region == region]
    return count_members(roster, in_region) >= min_members

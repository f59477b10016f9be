"""Which peers mask with each other under one roster. All peers compute the same, or refuse for the same reason.

A *circle* is a set of peers whose pairwise masks cancel in the sum of their parts: the givers of one group of peers
(a region, or a cohort of it), or all givers of the roster if the charter masks across regions. A circle needs at least
three distinct members: from the sum of two, each member could compute the other's update. A peer in no circle gives
nothing in this round. All circles of a roster end together: no peer reveals its self-mask before all givers are ready.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import ProtocolError
from swarm.reduce.plan import ReducePlan
from swarm.vector.grid import Vector
from swarm.vector.masks import group_id
from swarm.vector.secure_codes import pack_ranges


@dataclass(frozen=True)
class MaskingGroups:
    """The circles of one roster, by seat."""

    group: bytes
    """Digest of this secure sum's run, round, roster and ranges. All keys are bound to it."""
    all: tuple[frozenset[int], ...]
    is_across: bool
    """Whether there is one circle for the whole roster, so that sums are still masked where they cross a border."""

    @cached_property
    def contributors(self) -> frozenset[int]:
        """Seats whose updates are in the sums: every chunk of a committed round holds exactly these."""
        return frozenset().union(*self.all)

    def summed_by(self, near: Iterable[int]) -> frozenset[int]:
        """The circle whose parts the owners among these neighbours sum; empty if they give nothing."""
        around = frozenset(near)
        return next((circle for circle in self.all if self.is_across or circle <= around), frozenset())


def form_masking_groups(run: Run, roster: Roster, plan: ReducePlan, ranges_K: Vector) -> MaskingGroups:
    """The circles of a roster.

    Raises:
        ProtocolError: no circle has enough members, or the weights of one do not fit into 16 bits.
    """
    rule = run.secure
    assert rule is not None
    contributing = frozenset(
        number for number, participant in enumerate(roster.participants) if participant.contributes
    )
    found = [group & contributing for group in plan.summing_groups]
    if rule.across_regions:
        found = [frozenset[int]().union(*found)]
    least = max(SECURE_MEMBERS, run.least_members if rule.across_regions else 1)
    enough = [circle for circle in found if count_members(roster, circle) >= least]
    if not rule.across_regions:
        enough = [circle for circle in enough if _may_cross(roster, circle, enough, run.least_members)]
    if not enough:
        raise ProtocolError(
            f"a secure sum takes updates of {least} distinct members at least, and this roster has them "
            + ("nowhere" if rule.across_regions else "in no region")
        )
    for circle in enough:
        weight = sum(roster.weights[participant] for participant in circle)
        if not run.secure_codes.fits(weight):
            raise ProtocolError(
                f"weights of {weight} together at {rule.bits} bits do not fit into the 16 bits of a secure sum"
            )
    group = group_id(run.id, roster.round, roster.digest, pack_ranges(ranges_K))
    return MaskingGroups(group, tuple(sorted(enough, key=min)), rule.across_regions)


def count_members(roster: Roster, participants: Iterable[int]) -> int:
    """Number of distinct members at these seats."""
    return len({roster.participants[participant].member for participant in participants})


def _may_cross(roster: Roster, circle: frozenset[int], masking_groups: list[frozenset[int]], least: int) -> bool:
    """Whether enough members of a circle's region give for its sum to cross a border."""
    region = roster.participants[min(circle)].region
    givers = [
        participant
        for each in masking_groups
        for participant in each
        if roster.participants[participant].region == region
    ]
    return count_members(roster, givers) >= least

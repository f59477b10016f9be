"""Chooses the cap on one member's share of a round's weight (`weights.cap_percent`) from the number of members."""

import math

from msgspec.structs import replace

from swarm.charter.manifest import Weights

_MIN_MEMBERS_FOR_A_THIRD = 4
"""With a cap of a third, three members would get equal weights whatever their speeds."""


def member_cap_percent(members: int, faults: int) -> int:
    """Return the cap on one member's share of a plain mean, in a run of members that tolerates `faults` of them.

    From four members on, the faulty ones together get about a third. That is far from the half with which they could
    make up a mean alone, and three of four members can still keep it. One of three gets at most half. Two members have
    no cap, because neither can outvote the other anyway.
    """
    if members < _MIN_MEMBERS_FOR_A_THIRD:
        return 50 if members == 3 else 100
    # Witnesses let a run tolerate more faults than its members alone could, who must still be able to keep the cap.
    equal_shares = min(3 * max(1, faults), members - 1)
    return math.ceil(100 / equal_shares)


def weights_for_remaining(weights: Weights, members: int, faults: int) -> Weights:
    """Return the weights with a higher cap if too few members remain to share a round's weight under the old one."""
    if members * weights.cap >= 1:
        return weights
    return replace(weights, cap_percent=member_cap_percent(members, faults))

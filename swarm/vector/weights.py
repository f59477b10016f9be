"""Integer weights of a round: the peers' claims, capped per member by water-filling.

All arithmetic is rational and exact, so every peer computes the same integers from the same roster. Claims are tokens
or all 1 (`uniform`), as the caller chooses. Even if all are 1, several peers of one member share its cap.

Water-filling finds the level L = cap * sum(min(total, L)). Members whose claims total more than L are lowered to L, and
the others keep their claims. Lowering a heavy member also lowers the sum, and with it the cap. The level takes that
into account, so nothing is renormalised afterwards.

Weights keep the order of member totals and the order of peers inside a member. Equal claims of one member get equal
weights.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from fractions import Fraction

MAX_WEIGHT = 2**20
"""Largest weight; every weight is at least 1. Exact as a float32."""


def capped_weights(claims: Sequence[int], members: Sequence[str], cap: Fraction) -> tuple[int, ...]:
    """The weight of every peer, such that no member's total share exceeds `cap`.

    `claims[i]` and `members[i]` belong to peer i; a claim below 1 counts as 1. Claims that need no change are
    returned as they are.

    Raises:
        ValueError: distinct members x cap < 1, so no weights obey the cap; or there are far too many peers for integers
        up to `MAX_WEIGHT`.
    """
    if len(claims) != len(members) or not claims:
        raise ValueError(f"{len(claims)} claims do not match {len(members)} members")
    distinct = len(set(members))
    if not (0 < cap <= 1 and distinct * cap >= 1):
        raise ValueError(
            f"{distinct} members cannot each keep to a share of {cap}; a cap is never undone by renormalising"
        )
    positive = [max(1, claim) for claim in claims]
    filled = _filled(positive, members, cap)
    if filled == positive and max(positive) <= MAX_WEIGHT:
        return tuple(int(weight) for weight in filled)

    exact = _as_integers(filled)
    if exact is not None:
        return exact
    highest = max(filled)
    scaled = [max(1, weight * MAX_WEIGHT // highest) for weight in filled]
    rounded = _rounded(scaled, members, cap)
    if rounded is not None:
        return rounded
    # The cap leaves so little room that only an exact solution fits. Coarser claims have one in smaller integers.
    for shift in range(1, MAX_WEIGHT.bit_length()):
        coarse = [max(1, weight >> shift) for weight in scaled]
        exact = _as_integers(_filled(coarse, members, cap))
        if exact is not None:
            return exact
    raise ValueError(f"no weights up to {MAX_WEIGHT} keep {len(claims)} peers of {distinct} members below {cap}")


def capped_members(claims: Sequence[int], members: Sequence[str], cap: Fraction) -> tuple[str, ...]:
    """Members whose claims `capped_weights` lowers, sorted. The arguments must be valid for `capped_weights`."""
    totals = _totals([max(1, claim) for claim in claims], members)
    level = _level(totals, cap)
    return tuple(sorted(member for member, total in totals.items() if total > level))


def effective_peers(weights: Sequence[int]) -> float:
    """The effective number of peers in a mean with these weights: the Hill number of order 1/2; 0 for no weights.

    Equal peers count whole. A slow peer counts for more than its weight, since its short update shortens the mean,
    and a longer outer step must make up for that. Every operation is correctly rounded, so all CPUs get the same bits.
    """
    roots = math.fsum(map(math.sqrt, weights))
    return roots * roots / sum(weights) if any(weights) else 0.0


def _filled(claims: Sequence[int], members: Sequence[str], cap: Fraction) -> list[int | Fraction]:
    """The exact water-filling; capped members divide their level in proportion to their peers' claims."""
    totals = _totals(claims, members)
    level = _level(totals, cap)
    factors = {member: level / total for member, total in totals.items() if total > level}
    return [claim * factors.get(member, 1) for claim, member in zip(claims, members, strict=True)]


def _level(totals: Mapping[str, int], cap: Fraction) -> Fraction:
    """The most that a member's claims may total."""
    uncapped = Fraction(sum(totals.values()))
    level = uncapped
    for capped, total in enumerate(sorted(totals.values(), reverse=True)):
        # never a division by zero: a member above the level implies room for one more cap (n * cap >= 1)
        level = cap * uncapped / (1 - capped * cap)
        if total <= level:
            break
        uncapped -= total
    return level


def _as_integers(weights: Sequence[int | Fraction]) -> tuple[int, ...] | None:
    """The smallest integers in exactly these proportions, or None if one of them is above `MAX_WEIGHT`."""
    scale = math.lcm(*(weight.denominator for weight in weights))
    integers = [int(weight * scale) for weight in weights]
    divisor = math.gcd(*integers)
    if max(integers) > MAX_WEIGHT * divisor:
        return None
    return tuple(integer // divisor for integer in integers)


def _rounded(claims: Sequence[int], members: Sequence[str], cap: Fraction) -> tuple[int, ...] | None:
    """Water-filling in integers, or None if rounding finds no room under the cap.

    Dividing an integer level over p peers, rounding down, loses at most p - 1. That loss is reserved in advance.
    """
    totals = _totals(claims, members)
    peers = Counter(members)
    uncapped, reserve = sum(totals.values()), 0
    level = uncapped
    # By total, then by number of peers, so that the order among equals does not depend on the roster's order.
    by_total = sorted(totals, key=lambda member: (totals[member], peers[member]), reverse=True)
    for capped, member in enumerate(by_total):
        room = 1 - capped * cap
        if room <= 0:
            return None
        level = math.floor(cap * (uncapped - reserve) / room)
        if totals[member] <= level:
            break
        uncapped -= totals[member]
        reserve += peers[member] - 1
    else:
        return None
    if any(peers[member] > level for member in totals if totals[member] > level):
        return None
    return tuple(
        # 1 for each peer, the rest in proportion
        claim if totals[member] <= level else 1 + claim * (level - peers[member]) // totals[member]
        for claim, member in zip(claims, members, strict=True)
    )


def _totals(claims: Sequence[int], members: Sequence[str]) -> dict[str, int]:
    totals: dict[str, int] = {}
    for claim, member in zip(claims, members, strict=True):
        totals[member] = totals[member] + claim if member in totals else claim
    return totals

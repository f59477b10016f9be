"""Computes the integer weight of each peer's update in a round, such that no member's share exceeds the charter's cap.

A *member* is a person or organisation, which may run several peers. A peer's *claim* is the weight that it would have
without the cap: the number of its tokens, or 1 if the charter weights uniformly. In both cases, all peers of one member
count against that member's cap. All arithmetic is exact, so every peer derives the same weights from the same roster.

The cap is applied by water-filling, which finds the *level* L = cap * sum(min(total, L)) over the members' total
claims. Members above the level are lowered to it, and the others keep their claims. Lowering a heavy member also lowers
the sum, and with it the cap. The level already allows for that, so nothing is renormalised afterwards. For example,
the totals 10, 2 and 1 with a cap of 1/2 have the level 3, and become 3, 2 and 1.

The weights preserve the order of the members' totals, and the order of the peers within a member. Equal claims of one
member get equal weights.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from fractions import Fraction

MAX_WEIGHT = 2**20
"""The largest weight, which is exact as a float32. The smallest is 1."""


def capped_weights(claims: Sequence[int], members: Sequence[str], cap: Fraction) -> tuple[int, ...]:
    """Return the weight of every peer, such that no member's total share exceeds `cap`.

    `claims[i]` and `members[i]` belong to peer i, and a claim below 1 counts as 1. Claims that need no change are
    returned as they are.

    Raises:
        ValueError: There are too few members for any weights to obey the cap, or far too many peers for integers up to
            `MAX_WEIGHT`.
    """
    if len(claims) != len(members) or not claims:
        raise ValueError(f"{len(claims)} claims do not match {len(members)} members")
    member_count = len(set(members))
    if not (0 < cap <= 1 and member_count * cap >= 1):
        raise ValueError(
            f"{member_count} members cannot each keep to a share of {cap}; a cap is never undone by renormalising"
        )

    positive_claims = [max(1, claim) for claim in claims]
    fractions = _fill_exactly(positive_claims, members, cap)
    if fractions == positive_claims and max(positive_claims) <= MAX_WEIGHT:
        return tuple(int(weight) for weight in fractions)

    # Prefer integers in exactly the right proportions.
    weights = _to_smallest_integers(fractions)
    if weights is not None:
        return weights

    # Otherwise scale the weights into range, and fill again so that rounding cannot break the cap.
    highest = max(fractions)
    scaled = [max(1, weight * MAX_WEIGHT // highest) for weight in fractions]
    weights = _fill_in_integers(scaled, members, cap)
    if weights is not None:
        return weights

    # The cap leaves so little slack that only an exact solution fits. Coarser claims have one in smaller integers.
    for shift in range(1, MAX_WEIGHT.bit_length()):
        coarse = [max(1, weight >> shift) for weight in scaled]
        weights = _to_smallest_integers(_fill_exactly(coarse, members, cap))
        if weights is not None:
            return weights
    raise ValueError(f"no weights up to {MAX_WEIGHT} keep {len(claims)} peers of {member_count} members below {cap}")


def capped_members(claims: Sequence[int], members: Sequence[str], cap: Fraction) -> tuple[str, ...]:
    """Return the sorted members whose claims `capped_weights` lowers. The arguments must be valid for that function."""
    totals = _member_totals([max(1, claim) for claim in claims], members)
    level = _find_level(totals, cap)
    return tuple(sorted(member for member, total in totals.items() if total > level))


def effective_peers(weights: Sequence[int]) -> float:
    """Return the effective number of peers in a mean with these weights, which is their Hill number of order 1/2.

    Equal peers count fully. A slow peer counts for more than its weight, because its short update shortens the mean,
    and a longer outer step must make up for that. Every operation is correctly rounded, so all CPUs get the same bits.
    """
    if not any(weights):
        return 0.0
    sum_of_roots = math.fsum(map(math.sqrt, weights))
    return sum_of_roots * sum_of_roots / sum(weights)


def _fill_exactly(claims: Sequence[int], members: Sequence[str], cap: Fraction) -> list[int | Fraction]:
    """Return the exact capped weights. A capped member divides the level among its peers in proportion to claims."""
    totals = _member_totals(claims, members)
    level = _find_level(totals, cap)
    factors = {member: level / total for member, total in totals.items() if total > level}
    return [claim * factors.get(member, 1) for claim, member in zip(claims, members, strict=True)]


def _find_level(totals: Mapping[str, int], cap: Fraction) -> Fraction:
    """Return the water level, by capping members from the heaviest down until the next one fits below it."""
    uncapped_total = Fraction(sum(totals.values()))
    level = uncapped_total
    for capped_count, total in enumerate(sorted(totals.values(), reverse=True)):
        # With k members at the level, L = cap * (k * L + uncapped_total), which is solved for L here. The divisor is
        # never zero: as members * cap >= 1, a member above the level leaves room for one more cap.
        level = cap * uncapped_total / (1 - capped_count * cap)
        if total <= level:
            break
        uncapped_total -= total
    return level


def _to_smallest_integers(weights: Sequence[int | Fraction]) -> tuple[int, ...] | None:
    """Return the smallest integers in exactly these proportions, or None if one of them would exceed `MAX_WEIGHT`."""
    scale = math.lcm(*(weight.denominator for weight in weights))
    integers = [int(weight * scale) for weight in weights]
    divisor = math.gcd(*integers)
    if max(integers) > MAX_WEIGHT * divisor:
        return None
    return tuple(integer // divisor for integer in integers)


def _fill_in_integers(claims: Sequence[int], members: Sequence[str], cap: Fraction) -> tuple[int, ...] | None:
    """Return capped weights from water-filling in integers, or None if rounding leaves no room under the cap."""
    totals = _member_totals(claims, members)
    peer_counts = Counter(members)
    level = _find_integer_level(totals, peer_counts, cap)
    if level is None:
        return None

    weights: list[int] = []
    for claim, member in zip(claims, members, strict=True):
        if totals[member] <= level:
            weights.append(claim)
            continue
        # Each of a capped member's peers gets 1, and the remainder of the level is divided in proportion.
        remainder = level - peer_counts[member]
        if remainder < 0:
            return None
        weights.append(1 + claim * remainder // totals[member])
    return tuple(weights)


def _find_integer_level(totals: Mapping[str, int], peer_counts: Mapping[str, int], cap: Fraction) -> int | None:
    """Return an integer water level that is safe against rounding, or None if there is none."""
    # The number of peers breaks ties, so that the result does not depend on the order of the roster.
    heaviest_first = sorted(totals, key=lambda member: (totals[member], peer_counts[member]), reverse=True)
    uncapped_total = sum(totals.values())
    rounding_reserve = 0
    for capped_count, member in enumerate(heaviest_first):
        uncapped_share = 1 - capped_count * cap
        if uncapped_share <= 0:
            return None
        level = math.floor(cap * (uncapped_total - rounding_reserve) / uncapped_share)
        if totals[member] <= level:
            return level
        uncapped_total -= totals[member]
        # Dividing an integer level among p peers and rounding down loses at most p - 1.
        rounding_reserve += peer_counts[member] - 1
    return None


def _member_totals(claims: Sequence[int], members: Sequence[str]) -> dict[str, int]:
    totals: dict[str, int] = {}
    for claim, member in zip(claims, members, strict=True):
        totals[member] = totals.get(member, 0) + claim
    return totals

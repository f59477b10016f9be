"""Properties of the weights with which a round averages updates, checked in exact arithmetic.

Each peer *claims* a weight, such as its number of tokens. All peers of one member together get at most the charter's
*cap*, a share of the total weight.
"""

from collections import Counter
from collections.abc import Sequence
from fractions import Fraction
from itertools import product
from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from swarm.vector.weights import MAX_WEIGHT, capped_weights

CLAIMS = st.integers(1, 9) | st.integers(1, 10**7) | st.integers(0, 2**70)


class Roster(NamedTuple):
    """Each peer's claim and member, and the cap."""

    claims: list[int]
    members: list[str]
    cap: Fraction


@st.composite
def rosters(draw: st.DrawFn) -> Roster:
    """Draw peers, and a cap that their members can obey, often only just."""
    members = draw(st.lists(st.sampled_from("abcdefg"), min_size=1, max_size=14))
    claims = draw(st.lists(CLAIMS, min_size=len(members), max_size=len(members)))
    min_cap = Fraction(1, len(set(members)))
    caps = st.just(min_cap)
    if min_cap < 1:
        caps |= st.fractions(min_cap, 1, max_denominator=100)
    return Roster(claims, members, draw(caps))


def shares_by_member(weights: Sequence[int], members: list[str]) -> dict[str, Fraction]:
    totals: Counter[str] = Counter()
    for weight, member in zip(weights, members, strict=True):
        totals[member] += weight
    return {member: Fraction(total, sum(weights)) for member, total in totals.items()}


@given(roster=rosters())
def test_the_cap_is_never_exceeded_and_weights_are_in_range(roster: Roster) -> None:
    weights = capped_weights(roster.claims, roster.members, roster.cap)

    assert all(1 <= weight <= MAX_WEIGHT for weight in weights)
    assert max(shares_by_member(weights, roster.members).values()) <= roster.cap


@given(roster=rosters(), data=st.data())
def test_permuting_peers_permutes_weights(roster: Roster, data: st.DataObject) -> None:
    weights = capped_weights(roster.claims, roster.members, roster.cap)
    order = data.draw(st.permutations(range(len(weights))))
    claims = [roster.claims[peer] for peer in order]
    members = [roster.members[peer] for peer in order]

    assert capped_weights(claims, members, roster.cap) == tuple(weights[peer] for peer in order)


@given(roster=rosters())
def test_nothing_changes_when_no_one_exceeds_the_cap(roster: Roster) -> None:
    claims_in_range = [min(max(1, claim), MAX_WEIGHT) for claim in roster.claims]

    if max(shares_by_member(claims_in_range, roster.members).values()) <= roster.cap:
        assert capped_weights(claims_in_range, roster.members, roster.cap) == tuple(claims_in_range)


@given(roster=rosters())
def test_order_inside_a_member_is_kept(roster: Roster) -> None:
    weights = capped_weights(roster.claims, roster.members, roster.cap)

    claims = [max(1, claim) for claim in roster.claims]
    for peer, other in product(range(len(claims)), repeat=2):
        if roster.members[peer] == roster.members[other] and claims[peer] <= claims[other]:
            assert weights[peer] <= weights[other]


@given(claims=st.lists(st.integers(1, 10**6), min_size=2, max_size=8), cap_percent=st.integers(50, 100))
def test_claiming_more_never_lowers_a_member_beyond_rounding(claims: list[int], cap_percent: int) -> None:
    members = [str(index) for index in range(len(claims))]
    cap = Fraction(cap_percent, 100)
    first_doubled = [2 * claims[0], *claims[1:]]

    share_before = shares_by_member(capped_weights(claims, members, cap), members)["0"]
    share_after = shares_by_member(capped_weights(first_doubled, members, cap), members)["0"]

    rounding = Fraction(len(claims), 10**5)
    assert share_after >= share_before - rounding

"""Tests that a claimed link rate gains a party at most half of the chunks, and cannot slow the others down much."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.chain.participant import MAX_BPS, Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.link_claims import LinkClaimLimits
from swarm.reduce.plan import ReducePlan
from swarm.reduce.shares import OwnerLimits
from swarm.round.timing.deadlines import reduce_limit_s
from tests.charters import founded_charter
from tests.long import example_count

MEMBERS_RUN = Run(founded_charter("plain", parameters=10**9, round_s=None)).of_round(1)
SECURE_RUN = Run(founded_charter("secure", parameters=10**9)).of_round(1)
OPEN_RUN = Run(founded_charter("open", parameters=10**9, round_s=None)).of_round(1)
CHUNKS = 240
HOME_BPS = 20 * 10**6
SERVER_BPS = 940 * 10**6
Link = tuple[str, int]
"""The member of a dialable peer, and the rate that it claims."""


def make_roster(links: Sequence[Link], behind_nat: int = 0) -> Roster:
    participants: list[Participant] = []
    for index, (member, rate_bps) in enumerate([*links, *[(OPEN_MEMBER, HOME_BPS)] * behind_nat]):
        entry = Participant(PeerId(f"p{index:04}"), member, "", contributes=True, dialable=index < len(links), tokens=1)
        participants.append(replace(entry, up_bps=rate_bps, down_bps=rate_bps))
    return Roster(1, wire.Ballot(1, participants[0].peer), tuple(participants), weights=(1,) * len(participants))


def make_plan(run: Run, roster: Roster, *, is_bounded: bool = True) -> ReducePlan:
    limits = OwnerLimits.for_run(run, unproven=frozenset()) if run.secure is None else None
    claim_limits = LinkClaimLimits.for_run(run) if is_bounded else None
    return ReducePlan(roster, CHUNKS, levels=1, limits=limits, claim_limits=claim_limits)


def results_by_owner(plan: ReducePlan) -> Counter[int | None]:
    return Counter(plan.owner(plan.root, chunk, failed=frozenset()) for chunk in range(CHUNKS))


@settings(max_examples=example_count(60))
@given(
    links=st.lists(st.tuples(st.sampled_from("abcd"), st.sampled_from([0, 1, HOME_BPS, MAX_BPS])), max_size=8),
    run=st.sampled_from([MEMBERS_RUN, SECURE_RUN]),
    rates_bps=st.tuples(st.integers(0, MAX_BPS), st.integers(0, HOME_BPS)),
)
def test_no_member_owns_more_than_half_whatever_the_rates(
    links: list[Link], run: Run, rates_bps: tuple[int, int]
) -> None:
    links = [*zip("ab", rates_bps, strict=True), *links]
    plan = make_plan(run, make_roster(links))

    by_member = Counter(links[owner][0] for owner in plan.root.first_owners)
    assert by_member.total() == CHUNKS
    assert max(by_member.values()) <= CHUNKS // 2


def test_under_secure_sums_a_claim_gains_half_of_the_chunks_instead_of_all() -> None:
    roster = make_roster([("a", MAX_BPS), ("b", HOME_BPS), ("c", HOME_BPS), ("d", HOME_BPS)])

    assert results_by_owner(make_plan(SECURE_RUN, roster, is_bounded=False)) == {0: CHUNKS}
    assert results_by_owner(make_plan(SECURE_RUN, roster)) == {0: 120, 1: 40, 2: 40, 3: 40}


def test_a_member_whose_link_has_become_slow_owns_nothing_while_others_can() -> None:
    roster = make_roster([("a", SERVER_BPS), ("b", HOME_BPS), ("c", HOME_BPS), ("d", 10**6)])

    assert results_by_owner(make_plan(MEMBERS_RUN, roster)) == {0: 120, 1: 60, 2: 60}


def test_the_only_dialable_member_owns_everything() -> None:
    roster = make_roster([("a", HOME_BPS)], behind_nat=3)

    assert results_by_owner(make_plan(MEMBERS_RUN, roster)) == {0: CHUNKS}


@pytest.mark.parametrize("behind_nat", [50, 120], ids=["one group", "cohorts"])
def test_the_founders_server_still_carries_a_swarm_of_slow_pcs(behind_nat: int) -> None:
    roster = make_roster([("founder", SERVER_BPS), (OPEN_MEMBER, HOME_BPS)], behind_nat)

    owned = results_by_owner(make_plan(OPEN_RUN, roster))

    assert owned[0] > 0.9 * CHUNKS
    assert owned == results_by_owner(make_plan(OPEN_RUN, roster, is_bounded=False))


@pytest.mark.parametrize("behind_nat", [40, 100], ids=["one group", "cohorts"])
def test_many_fast_volunteers_leave_half_to_a_server_that_can_carry_it(behind_nat: int) -> None:
    roster = make_roster([("founder", SERVER_BPS), *[(OPEN_MEMBER, MAX_BPS)] * 10], behind_nat)

    assert results_by_owner(make_plan(OPEN_RUN, roster, is_bounded=False))[0] < CHUNKS // 10
    assert results_by_owner(make_plan(OPEN_RUN, roster))[0] == pytest.approx(CHUNKS // 2, abs=1)


@pytest.mark.parametrize("behind_nat", [40, 100], ids=["one group", "cohorts"])
def test_one_fast_volunteer_gets_half_even_without_a_fast_server(behind_nat: int) -> None:
    roster = make_roster([(OPEN_MEMBER, MAX_BPS), ("founder", HOME_BPS), (OPEN_MEMBER, HOME_BPS)], behind_nat)

    assert results_by_owner(make_plan(OPEN_RUN, roster, is_bounded=False))[0] > 0.9 * CHUNKS
    assert results_by_owner(make_plan(OPEN_RUN, roster))[0] == pytest.approx(CHUNKS // 2, abs=1)


def test_a_founder_on_a_home_link_does_not_have_to_serve_half_of_many_volunteers() -> None:
    roster = make_roster([("founder", HOME_BPS), *[(OPEN_MEMBER, HOME_BPS)] * 39])

    assert results_by_owner(make_plan(OPEN_RUN, roster))[0] == CHUNKS // 40


def test_a_claim_of_a_very_slow_link_does_not_bring_the_lanes_to_a_crawl() -> None:
    roster = make_roster([("a", 1), ("b", SERVER_BPS), ("c", SERVER_BPS), ("d", SERVER_BPS)])

    assert make_plan(SECURE_RUN, roster, is_bounded=False).lane_rate_bps(1, CHUNKS) == 1
    assert make_plan(SECURE_RUN, roster).lane_rate_bps(1, CHUNKS) == SERVER_BPS // 4


def test_false_claims_stretch_the_deadline_no_further_than_the_charters_slowest_link() -> None:
    def limit_s(rate_bps: int, reduce_s: float) -> float:
        roster = make_roster([("a", rate_bps), ("b", HOME_BPS), ("c", HOME_BPS), ("d", HOME_BPS)])
        liar, *others = roster.participants
        roster = replace(roster, participants=(replace(liar, reduce_s=reduce_s), *others))
        return reduce_limit_s(MEMBERS_RUN, roster, make_plan(MEMBERS_RUN, roster))

    slowest_bps = MEMBERS_RUN.charter.deadlines.slowest_bps
    assert limit_s(1, reduce_s=1e9) == limit_s(slowest_bps, reduce_s=0.0)

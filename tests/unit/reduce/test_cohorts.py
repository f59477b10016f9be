"""Tests of cohorts in a large swarm with timed rounds: no link is assigned more than it can carry."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.home.charters import founded_charter
from swarm.chain.roster import Participant, Roster
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.cohorts import SERVER_BPS, auxiliary_peers_needed
from swarm.reduce.plan import ReducePlan
from swarm.reduce.shares import OwnerLimits
from tests.long import example_count

RUN = Run(founded_charter(10**9, 20)).of_round(1)
CHUNKS = RUN.grid.chunks
ROUND_S = RUN.charter.training.round_seconds
HOME_BPS = 18_800_000


def plan_of(
    servers_bps: list[int], dialable: int, hidden: int, *, are_proven: bool = True
) -> tuple[ReducePlan, Roster]:
    rates_bps = servers_bps + [HOME_BPS] * (dialable + hidden)
    participants = tuple(
        Participant(
            PeerId(f"p{n:04}"),
            "m",
            "",
            contributes=n >= len(servers_bps),
            dialable=n < len(servers_bps) + dialable,
            tokens=1,
            up_bps=rate_bps,
            down_bps=rate_bps,
            is_auxiliary=n < len(servers_bps),
        )
        for n, rate_bps in enumerate(rates_bps)
    )
    roster = Roster(1, wire.Ballot(1, participants[0].peer), participants, (1,) * len(participants))
    unproven = frozenset(() if are_proven else roster.peers[len(servers_bps) :])
    return ReducePlan(roster, CHUNKS, 2, limits=OwnerLimits.for_run(RUN, unproven)), roster


def longest_s(plan: ReducePlan, roster: Roster) -> float:
    rates_bps = [participant.up_bps or SERVER_BPS for participant in roster.participants]
    return max(8 * RUN.encoded_bytes_total * plan.vectors_through(n) / bps for n, bps in enumerate(rates_bps))


def owners_of(plan: ReducePlan) -> set[int]:
    return {participant for cohort in plan.root.children or (plan.root,) for participant in cohort.owned}


@pytest.mark.parametrize("rate_bps", [SERVER_BPS, 0])
@pytest.mark.parametrize(("pcs", "servers"), [(170, 1), (200, 2), (1000, 6)])
def test_recommended_number_of_servers_carries_all_traffic_in_half_a_round(
    pcs: int, servers: int, rate_bps: int
) -> None:
    assert auxiliary_peers_needed(RUN, pcs) == servers
    plan, roster = plan_of([rate_bps] * servers, 0, pcs)
    assert longest_s(plan, roster) <= ROUND_S / 2


def test_volunteers_are_only_fallback_owners_while_the_servers_suffice() -> None:
    plan, _ = plan_of([SERVER_BPS] * 6, 200, 800)
    assert owners_of(plan) == set(range(6))
    for cohort in plan.root.children:
        heirs = Counter(plan.owner(cohort, chunk, set(range(6))) for chunk in range(CHUNKS))
        assert None not in heirs and max(heirs.values()) <= CHUNKS // 29, "all 33 dialable PCs share a server's chunks"


@pytest.mark.parametrize(("servers", "most_rounds"), [(5, 0.6), (1, 0.75), (0, 0.9)])
def test_volunteers_carry_the_traffic_of_missing_servers(servers: int, most_rounds: float) -> None:
    assert longest_s(*plan_of([SERVER_BPS] * servers, 200, 800)) <= most_rounds * ROUND_S


@pytest.mark.parametrize(("servers", "volunteers_own"), [(3, False), (2, True)])
def test_unproven_volunteers_own_chunks_only_if_the_servers_cannot_finish_in_a_round(
    servers: int, volunteers_own: bool
) -> None:
    plan, _ = plan_of([SERVER_BPS] * servers, 200, 800, are_proven=False)
    assert (max(owners_of(plan)) >= servers) == volunteers_own


def test_one_server_makes_only_half_of_the_results_if_volunteers_can_carry_the_rest() -> None:
    plan, roster = plan_of([SERVER_BPS], 30, 70)
    made = Counter(plan.owner(plan.root, chunk, set()) for chunk in range(CHUNKS))
    assert made[0] <= CHUNKS // 2
    assert longest_s(plan, roster) <= 0.6 * ROUND_S


@settings(max_examples=example_count(60), deadline=None)
@given(st.lists(st.integers(0, 2 * 10**9), min_size=1, max_size=5), st.integers(0, 40), st.integers(64, 120))
def test_every_participant_is_in_one_cohort_and_its_part_reaches_the_root(
    servers_bps: list[int], dialable: int, hidden: int
) -> None:
    plan, roster = plan_of(servers_bps, dialable, hidden)
    assert sorted(participant for group in plan.summing_groups for participant in group) == list(
        range(len(roster.participants))
    )
    for participant in range(len(roster.participants)):
        chunk = participant % CHUNKS
        at = participant
        while (above := plan.upstream(at, chunk, set())) is not None:
            assert roster.participants[above].dialable
            at = above
        assert at == plan.owner(plan.root, chunk, set())

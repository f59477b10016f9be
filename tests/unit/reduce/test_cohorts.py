"""Tests that the all-reduce of a large swarm assigns no link more traffic than it can carry in a round.

Such a swarm is divided into groups called cohorts. A peer sends each chunk of its update to that chunk's owner in its
cohort, which must be dialable. Servers (auxiliary peers) are preferred as owners to the PCs of volunteers.
"""

import itertools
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

RUN = Run(founded_charter(parameters=10**9, link_mbit=20)).of_round(1)
CHUNKS = RUN.grid.chunks
ROUND_S = RUN.charter.training.round_seconds
HOME_BPS = 18_800_000
UNMEASURED_BPS = 0


def make_plan(
    servers_bps: list[int], *, dialable_pcs: int, undialable_pcs: int, are_proven: bool = True
) -> tuple[ReducePlan, Roster]:
    """Plan a round whose roster lists the servers first. A PC is proven once it has contributed to enough rounds."""
    servers = len(servers_bps)
    rates_bps = servers_bps + [HOME_BPS] * (dialable_pcs + undialable_pcs)
    participants = tuple(
        Participant(
            PeerId(f"p{index:04}"),
            member="m",
            region="",
            contributes=index >= servers,
            dialable=index < servers + dialable_pcs,
            tokens=1,
            up_bps=rate_bps,
            down_bps=rate_bps,
            is_auxiliary=index < servers,
        )
        for index, rate_bps in enumerate(rates_bps)
    )
    roster = Roster(1, wire.Ballot(1, participants[0].peer), participants, weights=(1,) * len(participants))
    unproven = frozenset(() if are_proven else roster.peers[servers:])
    return ReducePlan(roster, CHUNKS, levels=2, limits=OwnerLimits.for_run(RUN, unproven)), roster


def longest_upload_s(plan: ReducePlan, roster: Roster) -> float:
    update_bits = 8 * RUN.encoded_bytes_total
    rates_bps = [participant.up_bps or SERVER_BPS for participant in roster.participants]
    return max(update_bits * plan.vectors_through(index) / rate_bps for index, rate_bps in enumerate(rates_bps))


def first_owners(plan: ReducePlan) -> set[int]:
    """Return the indices of the peers that own chunks as long as nobody fails."""
    owners = set[int]()
    for cohort in plan.root.children or (plan.root,):
        owners.update(cohort.owned)
    return owners


@pytest.mark.parametrize("rate_bps", [SERVER_BPS, UNMEASURED_BPS])
@pytest.mark.parametrize(("pcs", "servers"), [(170, 1), (200, 2), (1000, 6)])
def test_recommended_number_of_servers_carries_all_traffic_in_half_a_round(
    pcs: int, servers: int, rate_bps: int
) -> None:
    plan, roster = make_plan([rate_bps] * servers, dialable_pcs=0, undialable_pcs=pcs)

    assert auxiliary_peers_needed(RUN, pcs) == servers
    assert longest_upload_s(plan, roster) <= ROUND_S / 2


def test_volunteers_are_only_fallback_owners_while_the_servers_suffice() -> None:
    servers = set(range(6))

    plan, _ = make_plan([SERVER_BPS] * len(servers), dialable_pcs=200, undialable_pcs=800)

    assert first_owners(plan) == servers
    for cohort in plan.root.children:
        chunks_by_fallback = Counter(plan.owner(cohort, chunk, failed=servers) for chunk in range(CHUNKS))
        assert None not in chunks_by_fallback
        # Each cohort has about 200 / 6 = 33 dialable PCs, which share the server's chunks nearly evenly.
        assert max(chunks_by_fallback.values()) <= CHUNKS // 29


@pytest.mark.parametrize(("servers", "max_share_of_round"), [(5, 0.6), (1, 0.75), (0, 0.9)])
def test_volunteers_carry_the_traffic_of_missing_servers(servers: int, max_share_of_round: float) -> None:
    """A thousand PCs should have six servers."""
    plan, roster = make_plan([SERVER_BPS] * servers, dialable_pcs=200, undialable_pcs=800)

    assert longest_upload_s(plan, roster) <= max_share_of_round * ROUND_S


@pytest.mark.parametrize(("servers", "volunteers_own"), [(3, False), (2, True)])
def test_unproven_volunteers_own_chunks_only_if_the_servers_cannot_finish_in_a_round(
    servers: int, volunteers_own: bool
) -> None:
    """Six servers need half a round for a thousand PCs, so three just manage in a whole round."""
    plan, _ = make_plan([SERVER_BPS] * servers, dialable_pcs=200, undialable_pcs=800, are_proven=False)

    owning_volunteers = first_owners(plan) - set(range(servers))
    assert bool(owning_volunteers) == volunteers_own


def test_one_server_makes_only_half_of_the_results_if_volunteers_can_carry_the_rest() -> None:
    server = 0

    plan, roster = make_plan([SERVER_BPS], dialable_pcs=30, undialable_pcs=70)

    results_by_owner = Counter(plan.owner(plan.root, chunk, failed=set()) for chunk in range(CHUNKS))
    assert results_by_owner[server] <= CHUNKS // 2
    assert longest_upload_s(plan, roster) <= 0.6 * ROUND_S


@settings(max_examples=example_count(60), deadline=None)
@given(st.lists(st.integers(0, 2 * 10**9), min_size=1, max_size=5), st.integers(0, 40), st.integers(64, 120))
def test_every_participant_is_in_one_cohort_and_its_part_reaches_the_root(
    servers_bps: list[int], dialable_pcs: int, undialable_pcs: int
) -> None:
    plan, roster = make_plan(servers_bps, dialable_pcs=dialable_pcs, undialable_pcs=undialable_pcs)

    everyone = list(range(len(roster.participants)))
    assert sorted(itertools.chain.from_iterable(plan.summing_groups)) == everyone
    for index in everyone:
        chunk = index % CHUNKS
        sender = index
        receiver = plan.upstream(sender, chunk, failed=set())
        while receiver is not None:
            assert roster.participants[receiver].dialable
            sender = receiver
            receiver = plan.upstream(sender, chunk, failed=set())
        assert sender == plan.owner(plan.root, chunk, failed=set())

"""Tests of the all-reduce's time limit, which depends on the plan's traffic and on what peers report when they join.

Each peer reports its link rate, and a time limit that it has learnt from earlier rounds. A charter may also name the
slowest link that it allows for, 10 Mbit/s in `MEASURED_DEADLINES`. A vector is the size of one update.
"""

from collections.abc import Sequence
from dataclasses import replace

import msgspec
import pytest

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import MEASURED_DEADLINES, Deadlines
from swarm.reduce.plan import ReducePlan
from swarm.round.timing.deadlines import HEADROOM, Phase, reduce_limit_s, scaled_deadlines
from tests.legacy_charters import legacy_charter
from tests.unit.reduce.rosters import MBIT, roster_in_regions

PEERS = 4
VECTORS_PER_LINK = 1.5
"""Each of four equal peers sends three quarters of its update, and its own quarter of the results to three others."""


def run_with(deadlines: Deadlines) -> Run:
    charter = legacy_charter(PEERS, elements=10_000_000, chunk_elements=62_500)
    return Run(msgspec.structs.replace(charter, deadlines=deadlines))


RUN = run_with(MEASURED_DEADLINES)
SLOWEST_LINK_LIMIT_S = HEADROOM * VECTORS_PER_LINK * RUN.vector_transfer_s


def time_limit_s(run: Run, *, learnt_s: float, rates_bps: Sequence[int] = ()) -> float:
    roster = roster_in_regions(["eu"] * PEERS, rates_bps=rates_bps)
    participants = tuple(replace(participant, reduce_s=learnt_s) for participant in roster.participants)
    roster = replace(roster, participants=participants)
    return reduce_limit_s(run, roster, ReducePlan(roster, run.grid.chunks, levels=2))


@pytest.mark.parametrize(
    ("roster", "min_members"),
    [
        pytest.param(roster_in_regions(["eu"] * 5), 1, id="equal peers"),
        pytest.param(roster_in_regions(["eu"] * 4, undialable=frozenset({1})), 1, id="undialable peer"),
        pytest.param(
            roster_in_regions(["eu"] * 4, rates_bps=[100 * MBIT] * 2 + [60 * MBIT] * 2), 1, id="unequal rates"
        ),
        pytest.param(roster_in_regions(["eu"] * 3 + ["asia"] * 4), 1, id="two regions"),
        pytest.param(
            roster_in_regions(["eu"] * 3 + ["asia"] * 3 + ["us"] * 4, undialable=frozenset({0})), 1, id="three regions"
        ),
        pytest.param(roster_in_regions(["eu"] * 3 + ["asia"] * 2), 3, id="region too small to export its mean"),
    ],
)
def test_plan_predicts_the_traffic_of_each_link(roster: Roster, min_members: int) -> None:
    chunks = 840
    plan = ReducePlan(roster, chunks, levels=2, min_members=min_members)
    peers = range(len(roster.participants))

    # Each chunk goes up once, and its result comes back the same way.
    sent_chunks = [0] * len(peers)
    for sender in peers:
        for chunk in range(chunks):
            receiver = plan.upstream(sender, chunk, failed=frozenset())
            if receiver is not None:
                sent_chunks[sender] += 1
                sent_chunks[receiver] += 1

    for peer in peers:
        assert plan.vectors_through(peer) == pytest.approx(sent_chunks[peer] / chunks, rel=0.05)


def test_only_observed_durations_count_if_the_charter_names_no_slowest_link() -> None:
    run = run_with(Deadlines())
    slow_links = [MBIT] * PEERS

    assert time_limit_s(run, learnt_s=0.1, rates_bps=slow_links) == 2.0  # the default floor
    assert time_limit_s(run, learnt_s=7.0, rates_bps=slow_links) == 7.0
    assert time_limit_s(run, learnt_s=1e9, rates_bps=slow_links) == 60.0  # the default ceiling
    assert scaled_deadlines(run, Phase.VOTE) is run.charter.deadlines


def test_links_that_nobody_has_measured_count_as_the_slowest() -> None:
    assert time_limit_s(RUN, learnt_s=0.1) == pytest.approx(SLOWEST_LINK_LIMIT_S)


def test_observed_duration_is_used_if_it_suffices_for_the_traffic() -> None:
    ten_times_faster_links = [100 * MBIT] * PEERS
    needed_s = SLOWEST_LINK_LIMIT_S / 10

    assert time_limit_s(RUN, learnt_s=0.1, rates_bps=ten_times_faster_links) == pytest.approx(needed_s)
    assert time_limit_s(RUN, learnt_s=2 * needed_s, rates_bps=ten_times_faster_links) == pytest.approx(2 * needed_s)


def test_no_claim_extends_the_deadline_beyond_what_the_slowest_link_needs() -> None:
    absurd_rates_bps = [1, 100 * MBIT, 100 * MBIT, 100 * MBIT]

    limit_s = time_limit_s(RUN, learnt_s=1e9, rates_bps=absurd_rates_bps)

    # With equal shares, no link carries more than two vectors.
    assert limit_s <= RUN.charter.deadlines.ceiling_s + HEADROOM * 2 * RUN.vector_transfer_s

"""Tests of the all-reduce's time limit, which depends on the plan's traffic and on the rates reported in joins."""

from collections.abc import Sequence
from dataclasses import replace

import msgspec
import pytest

from swarm.chain.run import Run
from swarm.charter.manifest import MEASURED_DEADLINES, Deadlines
from swarm.reduce.plan import ReducePlan
from swarm.round.deadlines import HEADROOM, Phase, reduce_limit_s, scaled_deadlines
from tests.simulation import make_charter
from tests.unit.reduce.rosters import MBIT, roster_in_regions

PEERS = 4
VECTORS = 1.5
"""The number of vectors that cross each link, in each direction, among four equal peers."""


def run_with(deadlines: Deadlines) -> Run:
    charter = make_charter(PEERS, elements=10_000_000, chunk_elements=62_500)
    return Run(msgspec.structs.replace(charter, deadlines=deadlines))


MEASURED = run_with(MEASURED_DEADLINES)


def limit_s(run: Run, learnt_s: float, rates_bps: Sequence[int] = ()) -> float:
    roster = roster_in_regions(["eu"] * PEERS, rates_bps=rates_bps)
    roster = replace(
        roster, participants=tuple(replace(participant, reduce_s=learnt_s) for participant in roster.participants)
    )
    return reduce_limit_s(run, roster, ReducePlan(roster, run.grid.chunks, 2))


@pytest.mark.parametrize(
    ("regions", "undialable", "rates", "least_members"),
    [
        (("eu",) * 5, frozenset[int](), (), 1),
        (("eu",) * 4, frozenset({1}), (), 1),
        (("eu",) * 4, frozenset[int](), (100, 100, 60, 60), 1),
        (("eu",) * 3 + ("asia",) * 4, frozenset[int](), (), 1),
        (("eu",) * 3 + ("asia",) * 3 + ("us",) * 4, frozenset({0}), (), 1),
        (("eu",) * 3 + ("asia",) * 2, frozenset[int](), (), 3),
    ],
)
def test_plan_predicts_the_traffic_of_each_link(
    regions: tuple[str, ...], undialable: frozenset[int], rates: tuple[int, ...], least_members: int
) -> None:
    """Counted part by part: each goes up once, and its result comes back the same way."""
    chunks = 840
    roster = roster_in_regions(regions, undialable=undialable, rates_bps=[rate * MBIT for rate in rates])
    plan = ReducePlan(roster, chunks, 2, least_members)
    passed = [0] * len(regions)
    for participant in range(len(regions)):
        for chunk in range(chunks):
            above = plan.upstream(participant, chunk, frozenset())
            if above is not None:
                passed[participant] += 1
                passed[above] += 1
    for participant, count in enumerate(passed):
        assert plan.vectors_through(participant) == pytest.approx(count / chunks, rel=0.05)


def test_only_observed_durations_count_if_the_charter_names_no_slowest_link() -> None:
    run = run_with(Deadlines())
    assert [limit_s(run, learnt_s, [MBIT] * PEERS) for learnt_s in (0.1, 7.0, 1e9)] == [2.0, 7.0, 60.0]
    assert scaled_deadlines(run, Phase.VOTE) is run.charter.deadlines


def test_links_that_nobody_has_measured_count_as_the_slowest() -> None:
    assert limit_s(MEASURED, 0.1) == pytest.approx(HEADROOM * VECTORS * MEASURED.vector_transfer_s)


def test_observed_duration_is_used_if_it_suffices_for_the_traffic() -> None:
    needed_s = HEADROOM * VECTORS * MEASURED.vector_transfer_s / 10
    limits_s = [limit_s(MEASURED, learnt_s, [100 * MBIT] * PEERS) for learnt_s in (0.1, 2 * needed_s)]
    assert limits_s == pytest.approx([needed_s, 2 * needed_s])


def test_no_claim_extends_the_deadline_beyond_what_the_slowest_link_needs() -> None:
    longest_s = MEASURED.charter.deadlines.ceiling_s + HEADROOM * 2 * MEASURED.vector_transfer_s
    assert limit_s(MEASURED, 1e9, [1, 100 * MBIT, 100 * MBIT, 100 * MBIT]) <= longest_s

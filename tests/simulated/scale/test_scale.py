"""Tests a smaller version of the large swarm's simulation, and the figures that it reports.

A peer is *present* in a round if it is up to date and alive from the roster's closing to the commit. It is *counted* if
its update is in every chunk. *Churn* is peers leaving and coming back at random.
"""

from statistics import median

import pytest

from swarm.reduce.group_tree import MAX_GROUP_PEERS
from swarm.reduce.plan import ReducePlan
from tests.long import LAB
from tests.simulated.scale.measure import RoundFigures, total_share
from tests.simulated.scale.play import format_report, play
from tests.summary import Spread

REGIONS = 2
PEERS = REGIONS * MAX_GROUP_PEERS + 12
"""So many that a region splits into smaller groups, called cohorts."""
ROUNDS = 5


@LAB
def test_nearly_all_live_peers_are_in_the_committed_rounds_under_churn(monkeypatch: pytest.MonkeyPatch) -> None:
    plan_depths: set[int] = set()

    class RecordedPlan(ReducePlan):
        def __init__(self, *arguments: object) -> None:
            super().__init__(*arguments)  # pyright: ignore[reportArgumentType]
            plan_depths.add(self.depth)

    monkeypatch.setattr("benchmarks.shared_work.ReducePlan", RecordedPlan)

    outcome = play(peers=PEERS, rounds=ROUNDS, regions=REGIONS, churn_percent=40.0, seed=4, notify=lambda _: None)

    rounds = outcome.meter.rounds
    assert [figures.number for figures in rounds] == list(range(1, ROUNDS + 1))
    assert not outcome.errors
    assert all(len(digests) == 1 for digests in outcome.meter.digests.values())

    # The run was as hard as intended.
    present = sum(figures.present for figures in rounds)
    assert outcome.churn.deaths + outcome.churn.goodbyes >= 3
    assert max(plan_depths) == 3, "some round sums over cohorts, then over regions, then over all"
    assert present >= 0.9 * PEERS * ROUNDS

    assert sum(figures.in_roster for figures in rounds) >= 0.98 * present
    # The worst round is excused. An owner that dies just before it passes on its region's sum takes one chunk of that
    # region with it, and then nobody there is counted. At this high churn, 3 of 100 rounds had such a death.
    shares = sorted(figures.share for figures in rounds)
    assert shares[1] >= 0.95, rounds
    assert median(shares) >= 0.98, rounds
    assert f"counted of those present, all rounds together: {100 * total_share(rounds):.3f} %" in format_report(outcome)


def make_round(*, present: int, counted: int, catching_up: int = 0) -> RoundFigures:
    return RoundFigures(
        number=1,
        attempt=1,
        present=present,
        in_roster=present,
        counted=counted,
        catching_up=catching_up,
        form_s=1.0,
        round_s=2.0,
        messages=3,
        sent_bytes=4,
        max_sent_bytes=5,
    )


def test_shares_are_computed_over_present_peers_and_over_all_live_peers() -> None:
    assert make_round(present=100, counted=99).share == 0.99
    assert make_round(present=100, counted=99, catching_up=10).share_of_live == 99 / 110
    assert total_share([make_round(present=100, counted=100), make_round(present=300, counted=297)]) == 397 / 400


def test_spread_gives_the_extremes_and_percentiles_of_a_distribution() -> None:
    from_100_down_to_0 = [float(value) for value in range(100, -1, -1)]

    assert Spread.of(from_100_down_to_0) == Spread(least=0.0, percent_1=1.0, middle=50.0, percent_99=99.0, most=100.0)

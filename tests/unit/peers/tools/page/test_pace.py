"""Tests the estimates of a run's pace, from which the page knows the time left and when a round is overdue."""

import pytest
from msgspec.structs import replace

from peers.running.credit.sums import Totals
from peers.tools.page.pace import Pace
from peers.tools.page.rates import planned_rates
from swarm.charter.epochs import Rules
from swarm.charter.manifest import RateDecay, Training
from tests.legacy_charters import legacy_charter

DOWNLOADED_TOGETHER = (0.001, 0.001, 0.001)


def make_pace(gaps_s: tuple[float, ...], tokens_per_s: float = 100.0) -> Pace:
    """Return the pace of rounds that are due after steps. By default, their steps take ten seconds."""
    return Pace(training=Training(), round_tokens=1000, tokens_per_s=tokens_per_s, gaps_s=gaps_s)


def make_rules(decay: RateDecay) -> Rules:
    return Rules.genesis(replace(legacy_charter(1), lr_decay=decay))


@pytest.mark.parametrize(
    ("decay", "remaining_s"),
    [
        (RateDecay(tokens=10_000), 6 * 30),
        (RateDecay(from_round=7, rounds=2), 4 * 30),
        (RateDecay(tokens=3000), 0),
        (RateDecay(), None),
    ],
)
def test_time_left_follows_the_plan_and_ignores_a_past_stall(decay: RateDecay, remaining_s: int | None) -> None:
    pace = make_pace(gaps_s=(30.0, 900.0, 30.0))

    assert pace.remaining_s(make_rules(decay), round_number=4, tokens=4000) == remaining_s


def test_a_round_is_overdue_after_three_of_its_usual_lengths() -> None:
    assert make_pace(gaps_s=(30.0, 40.0, 30.0)).overdue_s == 120


def test_records_that_were_downloaded_together_do_not_make_rounds_look_short() -> None:
    pace = make_pace(DOWNLOADED_TOGETHER)

    assert pace.round_s == 10
    assert pace.overdue_s == 1800
    assert make_pace(DOWNLOADED_TOGETHER, tokens_per_s=0.0).round_s == 0


@pytest.mark.parametrize("decay", [RateDecay(tokens=10_000), RateDecay(from_round=9, rounds=2)])
def test_the_learning_rates_curve_falls_towards_the_end_of_the_plan(decay: RateDecay) -> None:
    charter = make_rules(decay).charter
    rules = Rules.genesis(replace(charter, model=replace(charter.model, config_json="{}")))

    rates = dict(planned_rates(rules, Totals(round=4, tokens=4000)))

    assert list(rates) == list(range(1, 11))
    assert rates[5] == pytest.approx(charter.training.inner_lr)
    assert rates[10] == pytest.approx(charter.training.inner_lr / 2)

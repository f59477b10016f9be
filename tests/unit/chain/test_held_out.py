"""Tests of the alarms on the held-out loss: they detect trouble, ignore healthy curves and read few records.

Each participant states its latest loss in the roster, and its age: how many rounds old the scored model is. A `Curve`
of these losses raises two alarms: a jump to well above the usual loss, and a stall, a long time without improvement.
"""

import json
import math
from collections.abc import Callable, Iterable
from dataclasses import replace
from random import Random

import pytest

from swarm.chain.held_out import Curve, curve_at, loss_in
from swarm.chain.loss_alarms import Alarm
from swarm.chain.roster import Roster
from tests.paths import RESULTS
from tests.unit.chain.loss_samples import healthy_loss, roster_with_losses

MEASURED = json.loads((RESULTS / "faults/alarms.json").read_text())
"""Losses of a real run `before` a fault was injected, and `after` each kind of fault."""
LONG_RUN_ROUNDS = 26_000


def make_curve(losses: Iterable[float]) -> Curve:
    curve = Curve()
    for round_number, loss in enumerate(losses):
        curve = curve.with_loss(round_number, loss)
    return curve


def test_minority_of_participants_cannot_move_the_loss() -> None:
    roster = roster_with_losses(round_number=1, losses=[None, 3.0, 3.0, 3.0, 0.0, 900.0])

    assert loss_in(roster) == (0, 3.0)  # the scored round and its loss


def test_roster_without_scores_has_no_loss() -> None:
    assert loss_in(roster_with_losses(round_number=1, losses=[None])) is None


def test_an_old_score_is_not_taken_for_a_new_one() -> None:
    old = roster_with_losses(round_number=9, losses=[3.0], age=4)
    new = roster_with_losses(round_number=9, losses=[5.0], age=0)

    mixed = replace(new, participants=old.participants + new.participants)

    assert loss_in(mixed) == (8, 5.0)


def test_a_noisy_fall_raises_no_alarm() -> None:
    random = Random(0)
    curve = Curve()

    for round_number in range(5000):
        curve = curve.with_loss(round_number, healthy_loss(round_number + 1) + random.gauss(0.0, 0.03))

        assert curve.jump is None
        assert curve.stall is None


@pytest.mark.parametrize(("rise_per_round", "alarm_within_rounds"), [(0.0, 260), (0.002, 40)])
def test_a_loss_that_stands_still_or_creeps_raises_an_alarm_until_it_falls(
    rise_per_round: float, alarm_within_rounds: int
) -> None:
    healthy = [healthy_loss(rounds) for rounds in range(1, 1001)]
    stalled = [healthy[-1] + rise_per_round * rounds for rounds in range(alarm_within_rounds)]

    curve = make_curve(healthy + stalled)

    assert curve.jump is None
    assert curve.stall is not None
    assert 975 < curve.stall.good_round < 1000

    new_low = [2.5] * 4
    assert make_curve(healthy + stalled + new_low).stall is None


def test_starting_peer_detects_an_old_stall() -> None:
    def stalled_roster(round_number: int) -> Roster:
        return roster_with_losses(round_number, [healthy_loss(min(round_number, 9000))])

    def healthy_roster(round_number: int) -> Roster:
        return roster_with_losses(round_number, [healthy_loss(round_number)])

    assert curve_at(stalled_roster, head=LONG_RUN_ROUNDS).stall is not None
    assert curve_at(healthy_roster, head=LONG_RUN_ROUNDS).stall is None


def test_one_false_low_claim_raises_no_alarm() -> None:
    assert make_curve([3.0, 3.0, 0.0, 3.0, 3.0]).jump is None


def test_a_jump_lasts_until_the_loss_is_usual_again() -> None:
    losses = [5.0, 4.0, 3.0, 2.9, 6.0] + [5.0] * 50

    assert make_curve(losses).jump == Alarm(good_round=3, good_loss=2.9, round=4, loss=6.0)
    assert make_curve([*losses, 3.0]).jump is None


def test_a_slow_rise_is_a_jump_from_where_it_began() -> None:
    jump = make_curve([3.0] * 10 + [3.0 + 0.001 * step for step in range(1, 400)]).jump

    assert jump is not None
    assert jump.good_loss < 3.07


@pytest.mark.parametrize("rounds_between_scores", [1, 4])
@pytest.mark.parametrize("damaged_round", [None, 25_990, 20_001, 9_000])
def test_starting_peer_detects_an_old_jump_from_few_records(
    rounds_between_scores: int, damaged_round: int | None
) -> None:
    rounds_read: set[int] = set()

    def read_roster(round_number: int) -> Roster:
        rounds_read.add(round_number)
        age = (round_number - 1) % rounds_between_scores
        scored_round = round_number - 1 - age
        loss = 2.0 + 9.0 / math.sqrt(1 + scored_round)
        if damaged_round is not None and scored_round >= damaged_round:
            loss += 3.0
        return roster_with_losses(round_number, [loss], age)

    jump = curve_at(read_roster, head=LONG_RUN_ROUNDS).jump

    assert len(rounds_read) <= 45
    if damaged_round is None:
        assert jump is None
    else:
        assert jump is not None
        assert damaged_round - rounds_between_scores <= jump.good_round < damaged_round <= jump.round


def alarm_rounds(
    rounds_and_losses: Iterable[tuple[int, float]], tokens_at: Callable[[int], int] = lambda _: 0
) -> list[int]:
    """Return the rounds in which an alarm of either kind begins. `tokens_at` gives a round's tokens."""
    rounds: list[int] = []
    curve = Curve()
    for round_number, loss in rounds_and_losses:
        was_alarmed = curve.jump or curve.stall
        curve = curve.with_loss(round_number, loss, tokens_at(round_number))
        if (curve.jump or curve.stall) and not was_alarmed:
            rounds.append(curve.round)
    return rounds


def test_real_healthy_curves_raise_no_alarm() -> None:
    for healthy_run in json.loads((RESULTS / "curves.json").read_text())["curves"]:
        assert not alarm_rounds(healthy_run["points"])
    assert not alarm_rounds(enumerate(MEASURED["before"] + MEASURED["after"]["steady"]))


def test_real_curve_whose_batch_size_changes_at_night_raises_few_alarms() -> None:
    assert len(alarm_rounds(enumerate(MEASURED["nights"]))) <= 2


def test_real_curve_raises_no_alarm_if_the_nightly_batch_size_is_known() -> None:
    def tokens_at(round_number: int) -> int:
        return 20 if round_number % 72 < 24 else 4

    assert alarm_rounds(enumerate(MEASURED["nights"]))
    assert not alarm_rounds(enumerate(MEASURED["nights"]), tokens_at)


@pytest.mark.parametrize(("rise", "is_alarmed"), [(0.1, False), (0.2, True), (1.0, True)])
def test_a_quarter_of_the_swarm_excuses_only_a_small_rise(rise: float, is_alarmed: bool) -> None:
    def loss_at(round_number: int) -> float:
        return healthy_loss(round_number) * (1 + rise if round_number > 300 else 1)

    losses = ((round_number, loss_at(round_number)) for round_number in range(1, 3000))

    assert bool(alarm_rounds(losses, lambda round_number: 100 if round_number > 300 else 400)) == is_alarmed


def test_a_swarm_that_stays_small_is_told_of_a_standstill() -> None:
    losses = [healthy_loss(rounds) for rounds in range(1, 301)] + [1.05 * healthy_loss(300)] * 1000

    (alarm_round,) = alarm_rounds(enumerate(losses), lambda round_number: 100 if round_number >= 300 else 400)

    assert alarm_round > 900


@pytest.mark.parametrize("fault", ["negated quarter", "noise", "no work", "tenfold rate"])
def test_real_damage_raises_one_alarm_soon(fault: str) -> None:
    fault_round = len(MEASURED["before"])

    (alarm_round,) = alarm_rounds(enumerate(MEASURED["before"] + MEASURED["after"][fault]))

    assert fault_round <= alarm_round < fault_round + 30


def test_real_noise_does_not_hide_a_standstill() -> None:
    losses = MEASURED["before"] + MEASURED["after"]["repeated text"]
    noisy_standstill = 10 * losses[-30:]

    (alarm_round,) = alarm_rounds(enumerate(losses + noisy_standstill))

    assert alarm_round <= 1.3 * len(losses)


@pytest.mark.parametrize(
    ("swing", "daytime_tokens", "max_false_alarms"),
    [(0.0, 100, 0), (0.05, 100, 1), (0.15, 100, 2), (0.05, 50, 0), (0.15, 20, 0)],
)
def test_ninety_days_with_a_daily_swing_raise_few_false_alarms_and_the_true_one(
    swing: float, daytime_tokens: int, max_false_alarms: int
) -> None:
    """The loss follows Chinchilla's law for 1 B parameters and 38 M tokens a round, and stands still from day 90 on."""
    random = Random(0)
    rounds_per_day = 288
    stall_round = 90 * rounds_per_day

    def loss_at(round_number: int) -> float:
        tokens = 38e6 * min(round_number + 1, stall_round)
        loss = 2.04 + 410.7 / tokens**0.28
        if round_number % rounds_per_day > rounds_per_day / 3:
            loss += swing
        return loss + random.gauss(0.0, 0.005)

    def tokens_at(round_number: int) -> int:
        return daytime_tokens if round_number % rounds_per_day > rounds_per_day / 3 else 100

    scored_rounds = range(0, 140 * rounds_per_day, 4)
    alarms = alarm_rounds(((round_number, loss_at(round_number)) for round_number in scored_rounds), tokens_at)

    false_alarms = [round_number for round_number in alarms if round_number < stall_round]
    assert len(false_alarms) <= max_false_alarms
    assert alarms[-1] > stall_round

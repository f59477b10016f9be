"""Tests of the held-out loss alarm: it detects jumps and stalls, ignores healthy curves and reads few records."""

import json
import math
from collections.abc import Iterable
from dataclasses import replace
from functools import reduce
from itertools import accumulate, pairwise
from random import Random

import pytest

from swarm.chain.held_out import Curve, curve_at, loss_in
from swarm.chain.loss_alarms import Alarm
from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from tests.paths import RESULTS

REAL = json.loads((RESULTS / "faults/alarms.json").read_text())


def roster(round_number: int, *losses: float | None, age: int = 0) -> Roster:
    participants = tuple(
        Participant(
            PeerId(f"p{n}"), "open", "world", contributes=True, dialable=True, tokens=1, held_out=loss, held_out_age=age
        )
        for n, loss in enumerate(losses)
    )
    return Roster(round_number, wire.Ballot(1, PeerId("p0")), participants, (1,) * len(participants))


def curve(losses: Iterable[float]) -> Curve:
    return reduce(lambda before, point: before.with_loss(*point), enumerate(losses), Curve())


def test_minority_of_participants_cannot_move_the_loss() -> None:
    assert loss_in(roster(1, None, 3.0, 3.0, 3.0, 0.0, 900.0)) == (0, 3.0)
    assert loss_in(roster(1, None)) is None


def test_a_noisy_fall_raises_no_alarm() -> None:
    random = Random(0)
    seen = Curve()
    for number in range(5000):
        seen = seen.with_loss(number, 2.0 + 9.0 / (1 + number) ** 0.4 + random.gauss(0.0, 0.03))
        assert seen.jump is None
        assert seen.stall is None


def test_an_old_score_is_not_taken_for_a_new_one() -> None:
    both = replace(roster(9), participants=roster(9, 3.0, age=4).participants + roster(9, 5.0).participants)
    assert loss_in(both) == (8, 5.0)


@pytest.mark.parametrize(("slope", "within"), [(0.0, 260), (0.002, 40)])
def test_a_loss_that_stands_still_or_creeps_raises_an_alarm_until_it_falls(slope: float, within: int) -> None:
    losses = [2.0 + 9.0 / (1 + number) ** 0.4 for number in range(1000)]
    losses += [losses[-1] + slope * number for number in range(within)]
    seen = curve(losses)
    assert seen.jump is None
    assert seen.stall is not None
    assert 975 < seen.stall.good_round < 1000
    assert curve([*losses, *[2.5] * 4]).stall is None


def test_starting_peer_detects_an_old_stall() -> None:
    assert curve_at(lambda number: roster(number, 2 + 9 / min(number, 9000) ** 0.4), 26_000).stall is not None
    assert curve_at(lambda number: roster(number, 2 + 9 / number**0.4), 26_000).stall is None


def test_one_false_low_claim_raises_no_alarm() -> None:
    assert curve([3.0, 3.0, 0.0, 3.0, 3.0]).jump is None


def test_a_jump_lasts_until_the_loss_is_usual_again() -> None:
    losses = [5.0, 4.0, 3.0, 2.9, 6.0, *[5.0] * 50]
    assert curve(losses).jump == Alarm(3, 2.9, 4, 6.0)
    assert curve([*losses, 3.0]).jump is None


def test_a_slow_rise_is_a_jump_from_where_it_began() -> None:
    jump = curve([3.0] * 10 + [3.0 + 0.001 * step for step in range(1, 400)]).jump
    assert jump is not None
    assert jump.good_loss < 3.07


@pytest.mark.parametrize("fragments", [1, 4])
@pytest.mark.parametrize("damaged", [None, 25_990, 20_001, 9_000])
def test_starting_peer_detects_an_old_jump_from_few_records(fragments: int, damaged: int | None) -> None:
    read: set[int] = set()

    def roster_of(number: int) -> Roster:
        read.add(number)
        age = (number - 1) % fragments
        scored = number - 1 - age
        return roster(number, 2.0 + 9.0 / math.sqrt(1 + scored) + 3.0 * (scored >= (damaged or math.inf)), age=age)

    jump = curve_at(roster_of, 26_000).jump
    assert len(read) <= 45
    if damaged is None:
        assert jump is None
    else:
        assert jump is not None
        assert damaged - fragments <= jump.good_round < damaged <= jump.round


def alarms(points: Iterable[tuple[int, float]]) -> list[int]:
    """The rounds in which an alarm begins."""
    curves = accumulate(points, lambda before, point: before.with_loss(*point), initial=Curve())
    return [now.round for was, now in pairwise(curves) if (now.jump or now.stall) and not (was.jump or was.stall)]


def test_real_healthy_curves_raise_no_alarm_unless_their_batch_changes() -> None:
    assert not any(alarms(each["points"]) for each in json.loads((RESULTS / "curves.json").read_text())["curves"])
    assert not alarms(enumerate(REAL["before"] + REAL["after"]["steady"]))
    assert len(alarms(enumerate(REAL["nights"]))) <= 2


@pytest.mark.parametrize("fault", ["negated quarter", "noise", "no work", "tenfold rate"])
def test_real_damage_raises_one_alarm_soon(fault: str) -> None:
    (began,) = alarms(enumerate(REAL["before"] + REAL["after"][fault]))
    assert 0 <= began - len(REAL["before"]) < 30


def test_real_noise_does_not_hide_a_standstill() -> None:
    losses = REAL["before"] + REAL["after"]["repeated text"]
    (began,) = alarms(enumerate(losses + 10 * losses[-30:]))
    assert began <= 1.3 * len(losses)


@pytest.mark.parametrize(("swing", "most"), [(0.0, 0), (0.05, 1), (0.15, 2)])
def test_ninety_days_with_a_daily_swing_raise_few_false_alarms_and_the_true_one(swing: float, most: int) -> None:
    """Chinchilla's law for 1 B parameters and 38 M tokens a round. The loss stands still from day 90 on."""
    random = Random(0)
    day = 288

    def loss(number: int) -> float:
        tokens = 38e6 * min(number + 1, 90 * day)
        return 2.04 + 410.7 / tokens**0.28 + swing * (number % day > day / 3) + random.gauss(0.0, 0.005)

    began = alarms((number, loss(number)) for number in range(0, 140 * day, 4))
    assert sum(number < 90 * day for number in began) <= most
    assert began[-1] > 90 * day

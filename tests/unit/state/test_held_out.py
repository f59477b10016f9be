"""The alarm on the held-out loss: it follows jumps and no honest curve, and a long chain costs few reads."""

import math
from collections.abc import Iterable
from dataclasses import replace
from functools import reduce
from random import Random

import pytest

from swarm.chain.held_out import Curve, Jump, curve_at, loss_in
from swarm.chain.roster import Roster
from swarm.chain.seat import Seat
from swarm.identity.peer_id import PeerId
from swarm.net import wire


def roster(round_number: int, *losses: float | None, age: int = 0) -> Roster:
    seats = tuple(
        Seat(
            PeerId(f"p{n}"), "open", "world", contributes=True, dialable=True, tokens=1, held_out=loss, held_out_age=age
        )
        for n, loss in enumerate(losses)
    )
    return Roster(round_number, wire.Ballot(1, PeerId("p0")), seats, (1,) * len(seats))


def curve(losses: Iterable[float]) -> Curve:
    return reduce(lambda before, point: before.with_loss(*point), enumerate(losses), Curve())


def test_fewer_than_half_of_the_seats_cannot_move_the_loss() -> None:
    assert loss_in(roster(1, None, 3.0, 3.0, 3.0, 0.0, 900.0)) == (0, 3.0) and loss_in(roster(1, None)) is None


def test_a_noisy_fall_raises_no_alarm() -> None:
    random, seen = Random(0), Curve()
    for number in range(5000):
        seen = seen.with_loss(number, 2.0 + 9.0 / (1 + number) ** 0.4 + random.gauss(0.0, 0.03))
        assert seen.jump is None and seen.stall is None


def test_an_old_score_is_not_taken_for_a_new_one() -> None:
    both = replace(roster(9), seats=roster(9, 3.0, age=4).seats + roster(9, 5.0).seats)
    assert loss_in(both) == (8, 5.0)


@pytest.mark.parametrize(("slope", "within"), [(0.0, 260), (0.002, 40)])
def test_a_loss_that_stands_still_or_creeps_raises_an_alarm_until_it_falls(slope: float, within: int) -> None:
    losses = [2.0 + 9.0 / (1 + number) ** 0.4 for number in range(1000)]
    losses += [losses[-1] + slope * number for number in range(within)]
    seen = curve(losses)
    assert seen.jump is None and seen.stall is not None and 975 < seen.stall.good_round < 1000
    assert curve([*losses, *[2.5] * 4]).stall is None


def test_a_peer_that_starts_finds_an_old_stall() -> None:
    assert curve_at(lambda number: roster(number, 2 + 9 / min(number, 9000) ** 0.4), 26_000).stall is not None
    assert curve_at(lambda number: roster(number, 2 + 9 / number**0.4), 26_000).stall is None


def test_one_false_low_claim_raises_no_alarm() -> None:
    assert curve([3.0, 3.0, 0.0, 3.0, 3.0]).jump is None


def test_a_jump_lasts_until_the_loss_is_usual_again() -> None:
    losses = [5.0, 4.0, 3.0, 2.9, 6.0, *[5.0] * 50]
    assert curve(losses).jump == Jump(3, 2.9, 4, 6.0)
    assert curve([*losses, 3.0]).jump is None


def test_a_slow_rise_is_a_jump_from_where_it_began() -> None:
    jump = curve([3.0] * 10 + [3.0 + 0.001 * step for step in range(1, 400)]).jump
    assert jump is not None and jump.good_loss < 3.07


@pytest.mark.parametrize("fragments", [1, 4])
@pytest.mark.parametrize("damaged", [None, 25_990, 20_001, 9_000])
def test_a_peer_that_starts_finds_an_old_jump_in_few_records(fragments: int, damaged: int | None) -> None:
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
        assert jump is not None and damaged - fragments <= jump.good_round < damaged <= jump.round

"""Tests of which checkpoints an auxiliary peer keeps over a run of months."""

from collections.abc import Callable
from itertools import pairwise

import pytest

from swarm.storage.checkpoint_ranking import coverage, rank_checkpoints
from tests.long import LAB

ROUND_S = 300.0
HOUR = 12
DAY = 288
NEWEST = 2


def kept_after(
    rounds: int, count: int, loss: Callable[[int], float] | None = None, every: int = HOUR, round_s: float = ROUND_S
) -> list[int]:
    """Thins after each new checkpoint, as `History` does."""
    kept: list[int] = []
    for number in range(0, rounds + 1, every):
        kept.append(number)
        worthy = rank_checkpoints(kept, round_s, {} if loss is None else {each: loss(each) for each in kept})
        kept = sorted([each for each in worthy if each not in kept[-NEWEST:]][:count] + kept[-NEWEST:])
    return kept


@pytest.mark.parametrize("count", [5, 6, 25, pytest.param(60, marks=LAB)])
@pytest.mark.parametrize("hours_more", [0, 1, 13])
def test_hourly_and_daily_checkpoints_cover_the_advertised_period(count: int, hours_more: int) -> None:
    now = (count // 2 + 6) * DAY + hours_more * HOUR
    # Two places go to the losses.
    kept = kept_after(now, count, lambda number: {3 * HOUR: 1.0, 8 * HOUR: 9.0}.get(number, 4.0))
    hours, days = coverage(count)
    assert len(kept) <= count + NEWEST
    assert set(range(now - hours * HOUR, now + 1, HOUR)) <= set(kept)
    assert set(range((now // DAY - days) * DAY, now + 1, DAY)) <= set(kept)


@pytest.mark.parametrize("count", [1, 6])
def test_last_checkpoint_before_damage_is_kept_for_weeks(count: int) -> None:
    damage = 3 * DAY + 5 * HOUR + 3
    kept = kept_after(20 * DAY, count, lambda number: 4 - number / 1e4 + 3 * (number >= damage))
    assert damage - 3 in kept


def test_a_damage_after_a_change_of_text_is_found_too() -> None:
    def loss(number: int) -> float:
        return 1.0 if number < DAY else 1.3 if number < 2 * DAY + 5 * HOUR else 6.0

    assert 2 * DAY + 4 * HOUR in kept_after(20 * DAY, 4, loss)


def test_short_run_keeps_checkpoints_from_its_start_with_the_newest_densest() -> None:
    kept = kept_after(600, 1000, every=6, round_s=1.0)
    gaps = [later - earlier for earlier, later in pairwise(kept)]
    assert kept[0] == 0
    assert set(gaps[-5:]) == {6}
    assert max(gaps) <= 132
    assert len(kept) < 30

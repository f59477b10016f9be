"""Tests of which checkpoints an auxiliary peer keeps over a run of months, so that founders can roll the run back.

The ranking prefers the last checkpoint before a rise of the held-out loss, and then hourly and daily ones. A checkpoint
is named by its round, and all times are counted in rounds.
"""

from collections.abc import Callable
from itertools import pairwise

import pytest

from swarm.storage.checkpoint_ranking import coverage, rank_checkpoints
from tests.long import LAB

ROUND_S = 300.0
HOUR = 12
DAY = 24 * HOUR
NEWEST = 2
"""The newest checkpoints are always kept, on top of the capacity."""


def kept_after(
    rounds: int,
    *,
    capacity: int,
    loss_at: Callable[[int], float] | None = None,
    every: int = HOUR,
    round_s: float = ROUND_S,
) -> list[int]:
    """Return the checkpoints that remain if the least useful are deleted after each new one, as `History` does."""
    kept: list[int] = []
    for new_checkpoint in range(0, rounds + 1, every):
        kept.append(new_checkpoint)
        losses = {} if loss_at is None else {checkpoint: loss_at(checkpoint) for checkpoint in kept}
        newest = kept[-NEWEST:]
        older_by_rank = [
            checkpoint for checkpoint in rank_checkpoints(kept, round_s, losses) if checkpoint not in newest
        ]
        kept = sorted(older_by_rank[:capacity] + newest)
    return kept


@pytest.mark.parametrize("capacity", [5, 6, 25, pytest.param(60, marks=LAB)])
@pytest.mark.parametrize("hour_of_day", [0, 1, 13])
def test_hourly_and_daily_checkpoints_cover_the_advertised_period(capacity: int, hour_of_day: int) -> None:
    today = capacity // 2 + 6  # long enough to fill the capacity
    now = today * DAY + hour_of_day * HOUR
    # These two outliers take up the two places that are reserved for changes in the loss.
    unusual_losses = {3 * HOUR: 1.0, 8 * HOUR: 9.0}

    kept = kept_after(now, capacity=capacity, loss_at=lambda checkpoint: unusual_losses.get(checkpoint, 4.0))

    hours, days = coverage(capacity)
    assert len(kept) <= capacity + NEWEST
    assert set(range(now - hours * HOUR, now + 1, HOUR)) <= set(kept)
    assert set(range((today - days) * DAY, now + 1, DAY)) <= set(kept)


@pytest.mark.parametrize("capacity", [1, 6])
def test_last_checkpoint_before_damage_is_kept_for_weeks(capacity: int) -> None:
    last_good_checkpoint = 3 * DAY + 5 * HOUR
    damaged_round = last_good_checkpoint + 3

    def loss_at(round_number: int) -> float:
        healthy_loss = 4 - round_number / 1e4
        return healthy_loss + 3 if round_number >= damaged_round else healthy_loss

    assert last_good_checkpoint in kept_after(20 * DAY, capacity=capacity, loss_at=loss_at)


def test_damage_after_a_change_of_text_is_found_too() -> None:
    damaged_round = 2 * DAY + 5 * HOUR

    def loss_at(round_number: int) -> float:
        if round_number < DAY:
            return 1.0
        if round_number < damaged_round:
            return 1.3  # on the new, harder text
        return 6.0

    assert damaged_round - HOUR in kept_after(20 * DAY, capacity=4, loss_at=loss_at)


def test_short_run_keeps_checkpoints_from_its_start_with_the_newest_densest() -> None:
    kept = kept_after(600, capacity=1000, every=6, round_s=1.0)

    gaps = [later - earlier for earlier, later in pairwise(kept)]
    assert kept[0] == 0
    assert gaps[-5:] == [6] * 5
    assert max(gaps) <= 132
    assert len(kept) < 30

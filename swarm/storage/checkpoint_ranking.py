"""Ranks checkpoints by how useful they would be for a rollback, so that `history.py` can delete the least useful.

A checkpoint is identified by its round. Its age is counted in rounds too, and converted to hours with the duration of
a round, `round_s`. The *held-out loss* is the model's loss on text that no peer trains on. All functions are pure.
"""

from collections.abc import Mapping, Sequence
from itertools import chain, pairwise, zip_longest

HOUR_S = 3600.0
HOURS_A_DAY = 24
_CHOSEN_BY_LOSS = 2
"""The maximum number of checkpoints that are kept because of their held-out loss."""
_MIN_RISE = 0.02
"""A smaller relative rise of the held-out loss is only noise."""
# For the last hour, checkpoints are kept at spacings of 4, 8, 16 and more rounds, with six at each spacing.
_SMALLEST_SPACING_ROUNDS = 4
_KEPT_PER_SPACING = 6


def hour_rounds(round_s: float) -> int:
    """Return the number of rounds that count as one hour."""
    return max(1, round(HOUR_S / round_s))


def rank_checkpoints(rounds: Sequence[int], round_s: float, losses: Mapping[int, float]) -> list[int]:
    """Return the rounds whose checkpoints are worth keeping, the most valuable first.

    1. The one with the lowest held-out loss, and the one before the largest rise of that loss.
    2. Alternately and newest first, the first of each day and the first of each of the last 24 hours.
    3. A few within the last hour, which are denser the newer they are.

    Even a small disk thus keeps both recent hours and older days, and the state before any damage is deleted last.
    `losses` holds the held-out loss of those rounds for which it is known.
    """
    rounds_per_hour = hour_rounds(round_s)
    hours_per_day = max(1, round(HOURS_A_DAY * HOUR_S / (rounds_per_hour * round_s)))
    daily = _first_of_each_span(rounds, rounds_per_hour * hours_per_day)
    hourly = _first_of_each_span(rounds, rounds_per_hour)[: HOURS_A_DAY + 1]

    recent: list[list[int]] = []
    spacing = _SMALLEST_SPACING_ROUNDS
    while spacing <= rounds_per_hour:
        recent.append(_first_of_each_span(rounds, spacing)[:_KEPT_PER_SPACING])
        spacing *= 2

    ranked = _choose_by_loss(rounds, losses) + _alternate([daily, hourly]) + _alternate(recent)
    return list(dict.fromkeys(ranked))


def _choose_by_loss(rounds: Sequence[int], losses: Mapping[int, float]) -> list[int]:
    """Return the latest round with the lowest loss, and the round before the largest real rise, if there are such."""
    scored = sorted(number for number in rounds if number in losses)
    if not scored:
        return []
    chosen = [min(reversed(scored), key=lambda number: losses[number])]

    rises = [(losses[later] - (1 + _MIN_RISE) * losses[earlier], earlier) for earlier, later in pairwise(scored)]
    largest_rise, before_rise = max(rises, default=(0.0, 0))
    if largest_rise > 0:
        chosen.append(before_rise)
    return chosen


def _first_of_each_span(rounds: Sequence[int], span_rounds: int) -> list[int]:
    """Return the first round in each span, newest first. Later checkpoints never displace it, so this is stable."""
    first_by_span = {number // span_rounds: number for number in sorted(rounds, reverse=True)}
    return list(first_by_span.values())


def _alternate(lists: Sequence[list[int]]) -> list[int]:
    """Return the first item of every list, then the second of every list, and so on."""
    return [number for number in chain.from_iterable(zip_longest(*lists)) if number is not None]


def coverage(count: int) -> tuple[int, int]:
    """Return for how many hours back there is at least an hourly checkpoint, and for how many days a daily one.

    `count` is the number of older checkpoints that fit into the budget.
    """
    chosen_by_age = max(0, count - _CHOSEN_BY_LOSS)
    # Hourly and daily checkpoints alternate until a day of hourly ones is covered, and the rest are daily.
    hours = min(HOURS_A_DAY, chosen_by_age // 2)
    days = max(0, chosen_by_age - hours - 1)  # n daily checkpoints span n - 1 days
    return hours, days

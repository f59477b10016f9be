"""Ranks an auxiliary peer's checkpoints by their worth for a rollback. Pure.

    1. the one with the lowest held-out loss, and the one before the largest rise of that loss
    2. in turns, newest first: the first of each day, and the first of each of the last 24 hours
    3. a few within the last hour, the denser the newer

So a small disk keeps both recent hours and older days, and the state before a damage goes last.
Hours and days are counted in rounds of `round_seconds`. A run that rests for a week loses no checkpoint by that.
"""

from collections.abc import Mapping, Sequence
from itertools import chain, pairwise, zip_longest

HOUR_S, HOURS_A_DAY = 3600.0, 24
_BY_LOSS = 2
_LEAST_RISE = 0.02
"""A smaller share is the noise of held-out losses."""
_NARROWEST_ROUNDS, _OF_EACH_WIDTH = 4, 6


def hour_rounds(round_s: float) -> int:
    return max(1, round(HOUR_S / round_s))


def by_worth(rounds: Sequence[int], round_s: float, losses: Mapping[int, float]) -> list[int]:
    """The rounds whose checkpoints are worth keeping, the most valuable first. Some rounds have no loss."""
    hour = hour_rounds(round_s)
    day = hour * max(1, round(HOURS_A_DAY * HOUR_S / (hour * round_s)))
    in_turns = zip_longest(_firsts(rounds, day), _firsts(rounds, hour)[: HOURS_A_DAY + 1])
    widths = [_NARROWEST_ROUNDS << power for power in range((hour // _NARROWEST_ROUNDS).bit_length())]
    dense = zip_longest(*(_firsts(rounds, width)[:_OF_EACH_WIDTH] for width in widths))
    ranked = chain[int | None](_before_damage(rounds, losses), *in_turns, *dense)
    return list(dict.fromkeys(number for number in ranked if number is not None))


def reach(count: int) -> tuple[int, int]:
    """The hours of hourly checkpoints, and the days of daily ones, that so many checkpoints cover at least."""
    free = max(0, count - _BY_LOSS)
    hours = min(HOURS_A_DAY, free // 2)
    return hours, max(0, free - hours - 1)


def _firsts(rounds: Sequence[int], width: int) -> list[int]:
    """The first round of each span, newest first. No later checkpoint takes its place, so the choice is stable."""
    return list({number // width: number for number in sorted(rounds, reverse=True)}.values())


def _before_damage(rounds: Sequence[int], losses: Mapping[int, float]) -> list[int]:
    known = sorted(number for number in rounds if number in losses)
    if not known:
        return []
    rises = [(losses[after] - (1 + _LEAST_RISE) * losses[number], number) for number, after in pairwise(known)]
    rise, before = max(rises, default=(0.0, 0))
    return [min(reversed(known), key=losses.__getitem__), *([before] if rise > 0 else [])]

"""Finds the round whose Shared Base has the members' best scores. All functions are pure.

Members score different text, so only the relative change of a score between two rounds means the same for all of them.
A member's *gain* is the mean of those changes, and a round replaces the best one unless the median gain is negative.
Scores are self-reported. With the median, fewer than half of the members cannot overrule the others, however large or
numerous their scores are.

Members also score different rounds, so curves are interpolated. A round is compared once all curves have reached it.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from statistics import fmean, median

MIN_SILENT_ROUNDS = 64
"""A member is waited for this long, or for `_SILENT_INTERVALS` of its own intervals between scores if that is more."""
_SILENT_INTERVALS = 4
_MAX_INTERVAL_RATIO = 16
"""A member's interval counts as at most this many times the median one, so that no member can delay the choice long."""

Curve = Sequence[tuple[int, float]]
"""Rounds in rising order with their scores, of which the lowest is the best."""
CurvesByMember = Mapping[str, Sequence[Curve]]


def scored_rounds(curves: CurvesByMember) -> list[int]:
    """Return the rounds that anybody has scored, oldest first."""
    return sorted({number for of_member in curves.values() for curve in of_member for number, _ in curve})


def last_common_round(curves: CurvesByMember, now: int) -> int | None:
    """Return the last round that all members have reached, except those who are silent by round `now`.

    Return None if all are silent.
    """
    if not curves:
        return None
    newest = [max(of_member, key=lambda curve: curve[-1][0]) for of_member in curves.values()]
    max_interval = _MAX_INTERVAL_RATIO * median(map(_interval_of, newest))

    reached: list[int] = []
    for curve in newest:
        last_round, _ = curve[-1]
        interval = min(_interval_of(curve), max_interval)
        if now - last_round <= max(MIN_SILENT_ROUNDS, _SILENT_INTERVALS * interval):
            reached.append(last_round)
    return min(reached, default=None)


def gains_by_member(curves: CurvesByMember, round_number: int, *, over: int) -> dict[str, float]:
    """Return how much better a round is than another one, as a share, for each member that can compare them."""
    gains: dict[str, float] = {}
    for member, of_member in curves.items():
        spanning = [curve for curve in of_member if _spans(curve, round_number) and _spans(curve, over)]
        if spanning:
            gains[member] = fmean(_relative_gain(curve, round_number, over) for curve in spanning)
    return gains


def median_gain(curves: CurvesByMember, round_number: int, *, over: int) -> float | None:
    """Return the members' median gain, or None if fewer than half of the later round's members can compare both."""
    gains = gains_by_member(curves, round_number, over=over)
    later = max(round_number, over)
    later_members = sum(any(_spans(curve, later) for curve in of_member) for of_member in curves.values())
    if not gains or 2 * len(gains) < later_members:
        return None
    return median(gains.values())


def choose_round(curves: CurvesByMember, rounds: Iterable[int]) -> int | None:
    """Return the best of some rounds. Of two that are equal or cannot be compared, the later one wins."""
    best = None
    for number in sorted(rounds):
        gain = None if best is None else median_gain(curves, number, over=best)
        if gain is None or gain >= 0:
            best = number
    return best


def _interval_of(curve: Curve) -> int:
    """Return the longest of the last intervals between two scores, since a restart adds a score out of turn."""
    rounds = [number for number, _ in curve[-4:]]
    return max((later - earlier for earlier, later in pairwise(rounds)), default=0)


def _spans(curve: Curve, round_number: int) -> bool:
    return curve[0][0] <= round_number <= curve[-1][0]


def _interpolate(curve: Curve, round_number: int) -> float:
    index = bisect_left(curve, round_number, key=lambda point: point[0])
    later_round, later = curve[index]
    if later_round == round_number:
        return later
    earlier_round, earlier = curve[index - 1]
    return earlier + (later - earlier) * (round_number - earlier_round) / (later_round - earlier_round)


def _relative_gain(curve: Curve, round_number: int, other_round: int) -> float:
    """Return a round's gain over another. It lies between -2 and 2, even for scores near zero."""
    score = _interpolate(curve, round_number)
    other_score = _interpolate(curve, other_round)
    magnitude = max(abs(score), abs(other_score))
    return (other_score - score) / magnitude if magnitude else 0.0

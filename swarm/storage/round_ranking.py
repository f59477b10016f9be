"""Finds the round whose Shared Base has the members' best scores. All functions are pure.

Members score different text, so only the relative change of a score between two rounds means the same for all of them.
A member's *gain* is the mean of those changes, and a round replaces the best one unless the median gain is negative.
Scores are self-reported. With the median, fewer than half of the members cannot overrule the others, however large or
numerous their scores are.

A round is *complete* once all members have scored it, and only complete rounds are compared.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from statistics import fmean, median

MAX_MISSED_ROUNDS = 8
"""A member is no longer waited for once it has missed more of the others' scored rounds in a row."""

ScoresByMember = dict[str, dict[str, float]]
"""One round's scores by member, and then by a key that names the series and its sample. Lower is always better."""
ScoreTable = Mapping[int, ScoresByMember]
"""The scores of each round."""


def complete_rounds(table: ScoreTable) -> list[int]:
    """Return the rounds that all members have scored, oldest first.

    A member counts from its first score on. So that no minority can block the choice by leaving or by keeping silent,
    half of the members suffice once the others have missed more than `MAX_MISSED_ROUNDS` of their rounds.
    """
    members: set[str] = set()
    missed_rounds: dict[str, int] = defaultdict(int)
    complete: list[int] = []
    for number in sorted(table):
        scorers = table[number].keys()
        members.update(scorers)
        if 2 * len(scorers) < len(members):
            continue
        for member in members:
            missed_rounds[member] = 0 if member in scorers else missed_rounds[member] + 1
        if all(missed_rounds[member] > MAX_MISSED_ROUNDS for member in members - scorers):
            complete.append(number)
    return complete


def awaited_rounds(table: ScoreTable) -> list[int]:
    """Return the scored rounds that late scores may still complete, oldest first."""
    last_complete = max(complete_rounds(table), default=-1)
    later_scorers: set[str] = set()
    awaited: list[int] = []
    for number in sorted(table, reverse=True):
        # A member that has gone on to a later round never returns to one that it has skipped.
        if number > last_complete and later_scorers.issubset(table[number]):
            awaited.append(number)
        later_scorers.update(table[number])
    return sorted(awaited)


def gains_by_member(table: ScoreTable, round_number: int, *, over: int) -> dict[str, float]:
    """Return how much better a round is than another one, as a share, for each member that can compare them."""
    gains: dict[str, float] = {}
    for member, scores in table[round_number].items():
        changes = _relative_gains(scores, table[over].get(member, {}))
        if changes:
            gains[member] = fmean(changes)
    return gains


def median_gain(table: ScoreTable, round_number: int, *, over: int) -> float | None:
    """Return the members' median gain, or None if fewer than half of the later round's members can compare both."""
    gains = gains_by_member(table, round_number, over=over)
    later_scorers = table[max(round_number, over)]
    if not gains or 2 * len(gains) < len(later_scorers):
        return None
    return median(gains.values())


def choose_round(table: ScoreTable, rounds: Iterable[int]) -> int | None:
    """Return the best of some scored rounds. Of two that are equal or cannot be compared, the later one wins."""
    best = None
    for number in sorted(rounds):
        gain = None if best is None else median_gain(table, number, over=best)
        if gain is None or gain >= 0:
            best = number
    return best


def _relative_gains(scores: Mapping[str, float], other_scores: Mapping[str, float]) -> list[float]:
    """Return the gain in each series that both have. It lies between -2 and 2, even for scores near zero."""
    gains: list[float] = []
    for key in sorted(scores.keys() & other_scores.keys()):
        magnitude = max(abs(scores[key]), abs(other_scores[key]))
        gains.append((other_scores[key] - scores[key]) / magnitude if magnitude else 0.0)
    return gains

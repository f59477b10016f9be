"""Turns the members' shared scores into the rows and the alarms that all displays of the scoreboard have in common."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Literal

import msgspec

from swarm.events import MemberScoreWorsened, PeerScores, SharedScore
from swarm.telemetry.warnings import ALARM

GETTING_WORSE = f"{ALARM} the model is getting worse for"
_MAX_ALARM_LINES = 4

Trend = Literal["better", "worse", "past its best", "unclear"]


class ScoreRow(msgspec.Struct, frozen=True, kw_only=True):
    """One row of the scoreboard. `SharedScore` explains the fields that the two have in common."""

    member: str
    peer: str
    label: str
    """The member's name, and the end of the peer's id if several of its peers share scores."""
    name: str
    kind: str
    language: str
    higher_is_better: bool
    start_round: int
    start: float
    round: int
    now: float
    interval: tuple[float, float] | None
    best_round: int
    best: float
    is_worse: bool
    trend: Trend
    """The comparison with the start, or "past its best" for a score that has lost only some of its gain."""
    curve: tuple[tuple[int, float], ...]


def score_rows(scoreboard: Sequence[PeerScores]) -> tuple[ScoreRow, ...]:
    """Return a row for each score of each peer."""
    peers_by_member = Counter(entry.member for entry in scoreboard)
    rows: list[ScoreRow] = []
    for entry in scoreboard:
        label = entry.member if peers_by_member[entry.member] == 1 else f"{entry.member} {entry.peer[-6:]}"
        for score in entry.scores:
            row = ScoreRow(
                member=entry.member,
                peer=entry.peer,
                label=label,
                start_round=score.start_round,
                start=score.start,
                round=score.round,
                now=score.value,
                trend=_trend_of(score),
                **msgspec.structs.asdict(score),
            )
            rows.append(row)
    return tuple(rows)


def _trend_of(score: SharedScore) -> Trend:
    direction = 1 if score.higher_is_better else -1
    # A score without an interval proves no change, like one whose interval includes zero.
    gains = [direction * bound for bound in score.interval or (0.0,)]
    if max(gains) < 0:
        return "worse"
    if score.is_worse:
        return "past its best"
    return "better" if min(gains) > 0 else "unclear"


def find_alarms(scoreboard: Iterable[PeerScores]) -> dict[str, MemberScoreWorsened]:
    """Return the newest score of each member that is significantly worse than its best, by the member's name."""
    alarms: dict[str, MemberScoreWorsened] = {}
    for entry in scoreboard:
        for score in entry.scores:
            known = alarms.get(entry.member)
            if score.is_worse and (known is None or score.round > known.round):
                alarms[entry.member] = MemberScoreWorsened(
                    member=entry.member,
                    peer=entry.peer,
                    name=score.name,
                    language=score.language,
                    round=score.round,
                    value=score.value,
                    best_round=score.best_round,
                    best=score.best,
                )
    return alarms


def describe_alarm(alarm: MemberScoreWorsened) -> str:
    """Say for whom the model has become worse, and by how much."""
    score = f"{alarm.name} ({alarm.language})" if alarm.language else alarm.name
    return (
        f"{GETTING_WORSE} {alarm.member}: its {score} went from {alarm.best:.3f} in round "
        f"{alarm.best_round} to {alarm.value:.3f} in round {alarm.round}"
    )


def describe_alarms(alarms: Sequence[MemberScoreWorsened]) -> list[str]:
    """Return a line for each of the first few alarms, and one that names the remaining members."""
    lines = [describe_alarm(alarm) for alarm in alarms[:_MAX_ALARM_LINES]]
    others = [alarm.member for alarm in alarms[_MAX_ALARM_LINES:]]
    if others:
        lines.append(f"{ALARM} it is also getting worse for {', '.join(others)}")
    return lines

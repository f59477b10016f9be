"""Defines the events of the scoreboard, on which the members' peers share their scores of the Shared Base."""

import msgspec

from swarm.events.base import Event


class SharedScore(msgspec.Struct, frozen=True, kw_only=True):
    """One of a peer's scores over the rounds, as the other members see it. Its texts may contain markup."""

    name: str
    kind: str
    """One of "loss", "exam" and "metric"."""
    language: str
    """The language that the peer's policy gives the data, or "" if there is no single one."""
    higher_is_better: bool
    curve: tuple[tuple[int, float], ...]
    """Rounds with their scores, in rising order. The first pair is the start, and the last is the newest score."""
    interval: tuple[float, float] | None
    """The paired 95 % interval of the change since the start, or None if it is unknown."""
    best: float
    best_round: int
    is_worse: bool
    """Whether the newest score is significantly worse than the best."""

    @property
    def start_round(self) -> int:
        return self.curve[0][0]

    @property
    def start(self) -> float:
        return self.curve[0][1]

    @property
    def round(self) -> int:
        return self.curve[-1][0]

    @property
    def value(self) -> float:
        return self.curve[-1][1]


class PeerScores(msgspec.Struct, frozen=True, kw_only=True):
    """All the scores that one peer shares. A member may have several peers."""

    peer: str
    member: str
    scores: tuple[SharedScore, ...]


class MemberScoreWorsened(Event, frozen=True, kw_only=True):
    """By a member's own report, the Shared Base has become significantly worse for it than an earlier one was."""

    member: str
    peer: str
    name: str
    language: str
    round: int
    value: float
    best_round: int
    best: float


class MemberScoreRecovered(Event, frozen=True, kw_only=True):
    """The scoreboard no longer has any score of this member that is significantly worse than its best."""

    member: str


class ScoreWithheld(Event, frozen=True, kw_only=True):
    """The gate keeps one of this peer's scores off the scoreboard. This is reported once after each start."""

    name: str
    dataset: str
    code: str
    reason: str

"""Stores a peer's own scores of the Shared Base in `STATE/scores.json`, and compares the newest with earlier ones.

A *series* has the scores of one data set, exam or metric. They are all made on the same sample, which is divided into a
few *pieces*. The mean of each piece is stored, so that any two rounds can be compared in pairs.
"""

from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Self

import msgspec
from msgspec.structs import replace

from swarm import events
from swarm.errors import StateError
from swarm.storage.disk import read_file, replace_file
from swarm.telemetry.paired import paired_interval

SCORES_NAME = "scores.json"
MAX_POINTS = 128
_MIN_DECLINE = 0.02
"""Healthy training moves a score by up to this share from round to round, in all pieces alike."""
_MIN_DECLINE_WITHOUT_INTERVAL = 0.05
_OWNER_ONLY = 0o600


class Point(msgspec.Struct, frozen=True, array_like=True):
    """The score of one Shared Base."""

    round: int
    pieces: tuple[float, ...]


class Series(msgspec.Struct, frozen=True, kw_only=True):
    """The scores of one data set, exam or metric. `events.BaseScored` explains the fields that it has too."""

    name: str
    kind: events.ScoreKind = "loss"
    language: str = ""
    dataset: str = ""
    is_corpus: bool = False
    """Whether `dataset` is one of the run's corpora. A private data set may have had the same name."""
    higher_is_better: bool = False
    sample: str = ""
    """A digest of the examples, if the trainer knows one."""
    possible_datasets: frozenset[str] = frozenset()
    """For a series without a `dataset`, all data sets that the peer had at its last score."""
    withdrawals: int = 0
    """How often data had been withdrawn in this state folder by then."""
    examples: int = 1
    weights: tuple[int, ...]
    """The tokens or examples in each piece."""
    points: tuple[Point, ...]
    """At least one score, oldest first."""

    def __post_init__(self) -> None:
        has_all_pieces = all(len(point.pieces) == len(self.weights) for point in self.points)
        if not (self.points and has_all_pieces and min(self.weights, default=0) > 0):
            raise ValueError("a series needs a score, and a positive weight for each of its pieces")

    @property
    def curve(self) -> tuple[tuple[int, float], ...]:
        """The round and the value of each score."""
        return tuple((point.round, self._mean(point)) for point in self.points)

    @property
    def latest(self) -> events.BaseScored:
        """The newest score, compared with the first and the best."""
        first = self.points[0]
        last = self.points[-1]
        best = self._best()
        return events.BaseScored(
            round=last.round,
            name=self.name,
            kind=self.kind,
            language=self.language,
            dataset=self.dataset,
            higher_is_better=self.higher_is_better,
            value=self._mean(last),
            start=self._mean(first),
            start_round=first.round,
            interval=None if last is first else paired_interval(first.pieces, last.pieces, self.weights),
            best=self._mean(best),
            best_round=best.round,
            is_worse=self._has_declined_from(best),
            examples=self.examples,
        )

    def has_same_sample(self, other: Series) -> bool:
        """Return whether the scores of both series can be compared."""
        return (self.sample, self.examples, self.weights) == (other.sample, other.examples, other.weights)

    def up_to(self, round_number: int) -> Self | None:
        """Return the series without the scores after a round, or None if none is left."""
        points = tuple(point for point in self.points if point.round <= round_number)
        return replace(self, points=points) if points else None

    def after(self, earlier: Series) -> Self:
        """Return this series preceded by the older scores of another one, and thinned to `MAX_POINTS`."""
        older = [point for point in earlier.points if point.round < self.points[0].round]
        series = replace(self, points=(*older, *self.points))
        while len(series.points) > MAX_POINTS:
            dropped = series._least_useful()
            series = replace(series, points=tuple(point for point in series.points if point is not dropped))
        return series

    def _least_useful(self) -> Point:
        """Return an old point, preferring to keep multiples of high powers of two, which other members score too."""
        newest_round = self.points[-1].round
        best = self._best()

        def usefulness(point: Point) -> float:
            power_of_two = point.round & -point.round  # the largest one that divides the round
            return power_of_two / (newest_round - point.round)

        return min((point for point in self.points[1:-1] if point is not best), key=usefulness)

    def _mean(self, point: Point) -> float:
        return fmean(point.pieces, self.weights)

    def _as_loss(self, value: float) -> float:
        """Return a value or a change with the sign that makes lower better."""
        return -value if self.higher_is_better else value

    def _best(self) -> Point:
        return min(reversed(self.points), key=lambda point: self._as_loss(self._mean(point)))

    def _has_declined_from(self, best: Point) -> bool:
        best_value = self._mean(best)
        interval = paired_interval(best.pieces, self.points[-1].pieces, self.weights)
        if interval is not None:
            smallest_decline = min(map(self._as_loss, interval))
            return smallest_decline > _MIN_DECLINE * abs(best_value)

        # Without an interval, only repetition tells a decline from chance.
        smallest_decline = min(self._as_loss(self._mean(point) - best_value) for point in self.points[-2:])
        return smallest_decline > _MIN_DECLINE_WITHOUT_INTERVAL * abs(best_value)


class _ScoresFile(msgspec.Struct, frozen=True, kw_only=True):
    version: int = 1
    series: list[Series]


def read_scores(state: Path) -> list[Series]:
    """Return the series in a state folder. A missing or damaged file has none."""
    with suppress(StateError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(read_file(state / SCORES_NAME) or b"", type=_ScoresFile).series
    return []


def write_scores(state: Path, series: list[Series]) -> None:
    """Replace the series in a state folder. Raises StateError."""
    replace_file(state / SCORES_NAME, [msgspec.json.encode(_ScoresFile(series=series))], mode=_OWNER_ONLY)

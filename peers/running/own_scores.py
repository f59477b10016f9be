"""Reports a peer's own scores from its state folder, for `tapestry status` and for the peer's last message."""

import math
from pathlib import Path
from statistics import fmean

import msgspec

from swarm import events
from swarm.storage.scores import read_scores
from swarm.telemetry.scores import describe_score


class HeldOutReport(msgspec.Struct, frozen=True, kw_only=True):
    """The field `held_out` of `--json`. Its figures are None until the peer has a score.

    They are the mean of the data sets' held-out losses. A peer without such a loss has those of its first score.
    """

    start: float | None = None
    now: float | None = None
    interval: tuple[float, float] | None = None
    """The paired 95 % confidence interval of `now - start`."""
    scores: tuple[events.BaseScored, ...] = ()
    """The newest score of each data set, exam and metric."""

    @property
    def lines(self) -> list[str]:
        return [describe_score(score) for score in self.scores]


def read_held_out(state: Path) -> HeldOutReport:
    """Return the newest scores of the peer with this state folder."""
    scores = tuple(series.latest for series in read_scores(state))
    if not scores:
        return HeldOutReport()

    leading = [score for score in scores if score.kind == "loss"] or [scores[0]]
    # A data set that was added later would change the mean's start, so it has only its own entry.
    start_round = min(score.start_round for score in leading)
    leading = [score for score in leading if score.start_round == start_round]
    start = fmean(score.start for score in leading)
    now = fmean(score.value for score in leading)

    interval = None
    intervals = [score.interval for score in leading if score.interval is not None]
    if len(intervals) == len(leading):
        # The samples are independent, so their variances add up.
        margin = math.hypot(*((high - low) / 2 for low, high in intervals)) / len(intervals)
        interval = (now - start - margin, now - start + margin)
    return HeldOutReport(start=start, now=now, interval=interval, scores=scores)

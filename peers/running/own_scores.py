"""Reports a peer's own scores from its state folder, for `tapestry status` and for the peer's last message."""

from pathlib import Path

import msgspec

from swarm import events
from swarm.storage.scores import read_scores
from swarm.telemetry.scores import REPLAY_PREFIX, describe_score


class HeldOutReport(msgspec.Struct, frozen=True, kw_only=True):
    """The field `held_out` of `--json`. Its figures are None until the peer has a score.

    They are those of the held-out loss that reaches back furthest, or without one, of such an exam or metric. The
    loss on the replay corpus is the last choice, since it does not show what the peer gains.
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

    def precedence(score: events.BaseScored) -> tuple[bool, bool, int, bool]:
        is_replay = score.dataset.startswith(REPLAY_PREFIX)
        # The total, which names no data set, starts again when one is added. An older series then says more.
        return is_replay, score.kind != "loss", score.start_round, bool(score.dataset)

    main = min(scores, key=precedence)
    return HeldOutReport(start=main.start, now=main.value, interval=main.interval, scores=scores)

"""Judges a candidate base by its loss on this peer's held-out data, which gives this peer's quality vote.

A candidate is accepted unless its loss is significantly more than the charter's tolerance above that of the current
base. Significance comes from a one-sided paired t-test over pieces of the data. `quality.py` sends and collects votes.
"""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from statistics import fmean

from swarm.chain.quality import MAX_CHANGE_PERCENT
from swarm.telemetry.paired import paired_interval
from swarm.vector.grid import Readable

Losses = float | tuple[float, ...]
"""One loss, or the losses of several pieces of the data. The pieces are the same for every base."""
Score = Callable[[Readable], Awaitable[Losses | None]]
"""Computes the held-out loss of a base (float32 [N]). It is infinite instead of NaN, and None without held-out data."""
_CONFIDENCE = 0.98
"""The confidence of a two-sided interval, which tells a change above the tolerance from chance with 99 %."""


@dataclass(frozen=True)
class Opinion:
    """One peer's vote on a candidate, and the change in the loss behind it."""

    accepts: bool
    change_percent: int


class Scorer:
    """Has this peer's trainer score bases, and caches the latest losses, because a candidate becomes the next base."""

    def __init__(self, score: Score) -> None:
        self._score = score
        self._losses: dict[bytes, Losses] = {}

    async def opinion(
        self, base: tuple[bytes, Readable], candidate: tuple[bytes, Readable], tolerance_percent: float
    ) -> Opinion | None:
        """Return this peer's opinion of a candidate, or None if the trainer cannot score it.

        `base` and `candidate` each consist of a state digest and that state's weights.
        """
        base_digest, base_N = base
        candidate_digest, candidate_N = candidate
        before = await self._loss(base_digest, base_N)
        if before is None:
            return None
        after = await self._loss(candidate_digest, candidate_N)
        if after is None:
            return None

        still_useful = (base_digest, candidate_digest)
        self._losses = {digest: loss for digest, loss in self._losses.items() if digest in still_useful}
        return judge(before, after, tolerance_percent)

    async def _loss(self, digest: bytes, base_N: Readable) -> Losses | None:
        if digest not in self._losses:
            loss = await self._score(base_N)
            if loss is None:
                return None
            self._losses[digest] = loss
        return self._losses[digest]


def judge(before: Losses, after: Losses, tolerance_percent: float) -> Opinion:
    """Compare the losses of a base and a candidate on the same text.

    The candidate is accepted if the rise in its loss, less what chance could explain, is within the tolerance.
    """
    old_loss = _mean_loss(before)
    new_loss = _mean_loss(after)
    if not math.isfinite(old_loss):
        # No candidate is worse than a base that has diverged.
        return Opinion(True, -MAX_CHANGE_PERCENT if math.isfinite(new_loss) else 0)
    if not math.isfinite(new_loss):
        return Opinion(False, MAX_CHANGE_PERCENT)

    to_percent = 100 / max(abs(old_loss), 1e-12)
    change_percent = to_percent * (new_loss - old_loss)
    reported_percent = max(-MAX_CHANGE_PERCENT, min(MAX_CHANGE_PERCENT, change_percent))
    accepts = change_percent - to_percent * _margin_of_error(before, after) <= tolerance_percent
    return Opinion(accepts, round(reported_percent))


def _mean_loss(losses: Losses) -> float:
    return fmean(losses) if isinstance(losses, tuple) else losses


def _margin_of_error(before: Losses, after: Losses) -> float:
    """Return how far chance may have moved the mean difference, or 0 if there are too few pieces to tell."""
    if not (isinstance(before, tuple) and isinstance(after, tuple)) or len(before) != len(after):
        return 0.0
    interval = paired_interval(before, after, confidence=_CONFIDENCE)
    if interval is None:
        return 0.0
    low, high = interval
    return (high - low) / 2

"""Judges a candidate base by the losses of this peer's trainer on held-out data. No network here."""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from statistics import NormalDist, fmean, stdev

from swarm.chain.quality import MAX_CHANGE_PERCENT
from swarm.vector.grid import Readable

Losses = float | tuple[float, ...]
"""A loss, or the losses of pieces of the data. The pieces are always the same."""
Score = Callable[[Readable], Awaitable[Losses | None]]
"""Computes the loss of a base, float32 [N], on held-out data: infinite if it is no number, None if there is none."""
_MIN_PIECES = 4
_SURE = 0.99
"""Confidence with which a change above the tolerance is told from chance."""


@dataclass(frozen=True)
class Opinion:
    """One peer's vote on a candidate, and the change of the loss behind it."""

    accepts: bool
    change_percent: int


class Scorer:
    """Has this peer's trainer score bases, and remembers the last losses."""

    def __init__(self, score: Score) -> None:
        self._score = score
        self._known: dict[bytes, Losses] = {}

    async def opinion(
        self, base: tuple[bytes, Readable], candidate: tuple[bytes, Readable], tolerance_percent: float
    ) -> Opinion | None:
        """This peer's opinion of a candidate, given both states' digests and bases; None without a loss."""
        before = await self._loss(*base)
        after = None if before is None else await self._loss(*candidate)
        if before is None or after is None:
            return None
        self._known = {digest: loss for digest, loss in self._known.items() if digest in (base[0], candidate[0])}
        return judge(before, after, tolerance_percent)

    async def _loss(self, digest: bytes, base_N: Readable) -> Losses | None:
        if digest not in self._known:
            loss = await self._score(base_N)
            if loss is None:
                return None
            self._known[digest] = loss
        return self._known[digest]


def judge(before: Losses, after: Losses, tolerance_percent: float) -> Opinion:
    """Whether a candidate's loss is good enough, and by how much it is higher.

    Both are losses on the same text. The differences between pieces show how far chance alone may move the mean. A
    change is accepted if it is within the tolerance without that share.
    """
    old, new = (fmean(losses) if isinstance(losses, tuple) else losses for losses in (before, after))
    if not math.isfinite(new):
        return Opinion(not math.isfinite(old), MAX_CHANGE_PERCENT if math.isfinite(old) else 0)
    if not math.isfinite(old):
        return Opinion(True, -MAX_CHANGE_PERCENT)
    percent = 100 / max(abs(old), 1e-12)
    change = percent * (new - old)
    bounded = max(-MAX_CHANGE_PERCENT, min(MAX_CHANGE_PERCENT, change))
    return Opinion(change - percent * _chance(before, after) <= tolerance_percent, round(bounded))


def _chance(before: Losses, after: Losses) -> float:
    """How far chance may have moved the mean difference; 0 without enough pieces to tell."""
    if not (isinstance(before, tuple) and isinstance(after, tuple)) or len(before) != len(after):
        return 0.0
    pieces = len(before)
    if pieces < _MIN_PIECES:
        return 0.0
    differences = [new - old for old, new in zip(before, after, strict=True)]
    return _quantile(pieces - 1) * stdev(differences) / math.sqrt(pieces)


def _quantile(freedom: int) -> float:
    """The quantile of Student's t, by the first terms of its expansion around the normal distribution."""
    z = NormalDist().inv_cdf(_SURE)
    return z + (z**3 + z) / (4 * freedom) + (5 * z**5 + 16 * z**3 + 3 * z) / (96 * freedom**2)

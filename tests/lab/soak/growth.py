"""Growth over time: a process's figures from /proc, and a robust line through them.

Memory is what a process holds beside files. Pages shared with the template count from the start: Python writes to the
objects that it looks at, so these pages become the process's own one by one, which is no growth.

The line is Theil-Sen's (the median of all slopes between two samples), which a few bursts do not move.
"""

import os
import statistics
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path

FEWEST_SAMPLES = 8
_MAX_SAMPLES = 200
"""For one line. Of more samples only every n-th is taken."""


@dataclass(frozen=True)
class Usage:
    """One process at one instant."""

    memory_bytes: int
    """Anonymous, and resident or swapped."""
    descriptors: int


@dataclass(frozen=True)
class Trend:
    """A line through samples."""

    first: float
    """Median of the first fifth."""
    last: float
    """Median of the last fifth."""
    per_minute: float
    samples: int

    def __str__(self) -> str:
        return f"{self.first:,.1f} -> {self.last:,.1f} ({self.per_minute:+,.2f} a minute, {self.samples} samples)"


@dataclass(frozen=True)
class Bound:
    """How much a quantity may grow."""

    noise_floor: float
    """Less than this from the first fifth to the last is noise, whatever the line says."""
    share: float
    """A share of the first fifth's median. More than this, and more than `noise_floor`, is growth."""

    def is_broken(self, trend: Trend) -> bool:
        """Whether both the line and the difference of its ends say that it grows."""
        return trend.per_minute > 0 and trend.last - trend.first > max(self.noise_floor, self.share * trend.first)


def usage(pid: int) -> Usage | None:
    """The usage of a process; None if it is gone."""
    try:
        rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
        descriptors = len(os.listdir(f"/proc/{pid}/fd"))
    except FileNotFoundError, ProcessLookupError:
        return None
    fields = [line.split() for line in rollup.splitlines()[1:]]
    memory_kib = sum(int(columns[1]) for columns in fields if columns[0] in ("Anonymous:", "Swap:"))
    return Usage(1024 * memory_kib, descriptors) if memory_kib else None


def excess_over(kept: Sequence[tuple[float, float]], due: Sequence[tuple[float, float]]) -> list[tuple[float, float]]:
    """How far each value of `kept` is above the value due at that time, at least 0. Both are in order of time."""
    instants = [at for at, _ in due]
    excess: list[tuple[float, float]] = []
    for at, value in kept:
        index = bisect_right(instants, at)
        excess.append((at, max(0.0, value - (due[index - 1][1] if index else 0.0))))
    return excess


def trend(samples: Sequence[tuple[float, float]]) -> Trend | None:
    """The line through (seconds, value); None for too few samples to tell."""
    if len(samples) < FEWEST_SAMPLES:
        return None
    fifth = max(1, len(samples) // 5)
    values = [value for _, value in samples]
    thinned = samples[:: max(1, len(samples) // _MAX_SAMPLES)]
    slopes = [(b - a) / (t - s) for (s, a), (t, b) in combinations(thinned, 2) if t > s]
    per_minute = 60 * statistics.median(slopes)
    return Trend(statistics.median(values[:fifth]), statistics.median(values[-fifth:]), per_minute, len(samples))

"""Measures how busy the machine's CPUs are, so that a benchmark can tell whether they or a link limited its speed."""

import os
from collections.abc import Sequence
from dataclasses import dataclass

import psutil

SATURATED = 0.9
"""Above this mean share of all CPUs' time, a figure says more about the machine than about the link."""


@dataclass(frozen=True, slots=True)
class Reading:
    """The busy and total CPU seconds of the whole machine since it booted, and the time of the reading."""

    at_s: float
    busy: float
    total: float


def read(now_s: float) -> Reading:
    """Read this machine's CPU times.

    Time that a hypervisor gave to other machines counts as busy, because no program here could use it. The time of
    low-priority (`nice`) programs counts as busy only if this process has a low priority too.
    """
    times = psutil.cpu_times()
    busy_s = times.user + times.system + times.irq + times.softirq + times.steal
    total_s = busy_s + times.nice + times.idle + times.iowait
    if os.nice(0) > 0:
        busy_s += times.nice
    return Reading(now_s, busy_s, total_s)


def busy_share(readings: Sequence[Reading], *, begin_s: float, end_s: float) -> float:
    """Return the mean share of all CPUs that was in use during an interval, from the closest readings around it."""
    before = [reading for reading in readings if reading.at_s <= begin_s]
    after = [reading for reading in readings if reading.at_s >= end_s]
    first = max(before, key=lambda reading: reading.at_s, default=readings[0])
    last = min(after, key=lambda reading: reading.at_s, default=readings[-1])

    total_s = last.total - first.total
    if total_s == 0:
        total_s = 1
    return (last.busy - first.busy) / total_s

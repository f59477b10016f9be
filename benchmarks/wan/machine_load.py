"""Reads how busy the whole machine is: saturated CPUs cannot fill a link."""

import os
from collections.abc import Sequence
from dataclasses import dataclass

import psutil

SATURATED = 0.9
"""Above this mean share of all CPUs' time, a figure says more about the machine than about the link."""


@dataclass(frozen=True, slots=True)
class Reading:
    """CPU time of the whole machine since it started, in seconds, and when it was read."""

    at_s: float
    busy: float
    total: float


def read(now_s: float) -> Reading:
    """One reading of this machine.

    Time that a hypervisor gave to others counts as busy, since no program here could use it. Time of low-priority
    programs (`nice`) does not count, unless this process has a low priority, too.
    """
    spent = psutil.cpu_times()
    busy = spent.user + spent.system + spent.irq + spent.softirq + spent.steal
    return Reading(now_s, busy + (spent.nice if os.nice(0) > 0 else 0), busy + spent.nice + spent.idle + spent.iowait)


def busy_share(readings: Sequence[Reading], *, begin_s: float, end_s: float) -> float:
    """Mean share of all CPUs in use between two instants, as close as the readings come to them."""
    first = max((one for one in readings if one.at_s <= begin_s), key=lambda one: one.at_s, default=readings[0])
    last = min((one for one in readings if one.at_s >= end_s), key=lambda one: one.at_s, default=readings[-1])
    return (last.busy - first.busy) / (last.total - first.total or 1)

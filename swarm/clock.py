"""The only caller of `time`: wall time for documents, loop time for protocols.

Protocol code measures with `monotonic_s()` and waits with asyncio's own timers. Both read the running loop's clock, so
a test that runs the code on a `VirtualTimeLoop` (benchmarks.memory_network) sees hours pass in milliseconds.

    unix_s        the time of day, which can jump
    monotonic_s   the event loop's clock, which is virtual in such tests
    process_s     the system's monotonic clock, which is always real
"""

import asyncio
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

_START_TIME_FIELD = 19
"""The index of `starttime` in /proc/PID/stat (field 22 in proc(5)), counted from the field after the process name."""
_SCHEDSTAT = Path("/proc/thread-self/schedstat")

WallClock = Callable[[], float]
"""Returns seconds since the Unix epoch. Functions that judge a document's expiry take one as an argument."""


def unix_s() -> float:
    """Seconds since the Unix epoch, from the system's clock."""
    return time.time()


def monotonic_s() -> float:
    """Seconds on the running event loop's clock; only differences have a meaning."""
    return asyncio.get_running_loop().time()


def process_s() -> float:
    """Seconds on the system's monotonic clock, which is the same in every process.

    Use it in code without an event loop, and for spans that begin in another process.
    """
    return time.monotonic()


def process_began_s() -> float:
    """The time at which this process started, on the clock of `process_s`. Without /proc, it is the current time."""
    if sys.platform != "linux":
        return process_s()
    try:
        stat = Path("/proc/self/stat").read_text(encoding="utf-8")
    except FileNotFoundError:
        return time.monotonic()

    # The process name may contain spaces and brackets, so count fields from its closing bracket.
    fields = stat.rpartition(")")[2].split()
    started_after_boot_s = float(fields[_START_TIME_FIELD]) / os.sysconf("SC_CLK_TCK")
    age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - started_after_boot_s
    return time.monotonic() - age_s


def thread_cpu_s() -> float:
    """Processor seconds that this thread has used."""
    return time.thread_time()


def process_cpu_s() -> float:
    """Processor seconds that all threads of this process have used."""
    return time.process_time()


def pause_s(seconds: float) -> None:
    """Sleep for some seconds, blocking this thread. Only for synchronous supervisors, never inside a protocol."""
    time.sleep(seconds)


def thread_busy_s() -> float:
    """Seconds for which this thread has used a processor or, where the kernel reports it, has waited for one."""
    try:
        ran_ns, waited_ns, _ = _SCHEDSTAT.read_bytes().split()
    except FileNotFoundError:
        return time.thread_time()
    return (int(ran_ns) + int(waited_ns)) / 1e9

"""Queries and tunes what the system gives this process: cores, memory, open files, the allocator and the clock.

Each setting is only an optimisation, and is skipped on a system that lacks it.
"""

import ctypes
import os
import struct
import sys
from contextlib import suppress

from swarm.platform.libc import LIBC

if sys.platform == "win32":
    import psutil
else:
    import resource

# The parameters of mallopt, from malloc.h.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8

_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
"""The numbers of this system call, which glibc wraps only since version 2.41."""
_SCHED_ATTR = struct.Struct("IIQiIQQQ")
"""The kernel's `sched_attr`: size, policy, flags, nice, priority, runtime, deadline and period."""
_SLICE_NS = 20_000_000

_TIMEX_BYTES = 256
"""The size of a buffer that is large enough for the `struct timex` of adjtimex(2)."""
_TIME_ERROR = 5
"""What adjtimex(2) returns for a clock that is not synchronised."""
_WINDOWS_DESCRIPTORS = 8192
"""The fixed limit of Microsoft's C runtime."""


def allowed_cores() -> int:
    """Return the number of logical cores on which this process may run."""
    if sys.platform == "linux":
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def physical_memory_bytes() -> int:
    """Return the size of the machine's memory."""
    if sys.platform == "win32":
        return psutil.virtual_memory().total
    # psutil would read /proc, which a sandbox may hide.
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def open_file_limits() -> tuple[int, int]:
    """Return the soft and the hard limit on open files. A negative limit means that there is none."""
    if sys.platform == "win32":
        return _WINDOWS_DESCRIPTORS, _WINDOWS_DESCRIPTORS
    return resource.getrlimit(resource.RLIMIT_NOFILE)


def raise_open_file_limit(wanted: int) -> None:
    """Raise the soft limit on open files, as far as the hard limit allows."""
    soft, hard = open_file_limits()
    if sys.platform != "win32" and 0 <= soft < wanted:
        new_soft = wanted if hard < 0 else min(wanted, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (new_soft, hard))


def tune_allocator(mmap_from_bytes: int, kept_bytes: int) -> None:
    """Make glibc take blocks below `mmap_from_bytes` from one heap, which keeps up to `kept_bytes` of freed memory."""
    if hasattr(LIBC, "mallopt"):
        LIBC.mallopt(_M_MMAP_THRESHOLD, mmap_from_bytes)
        LIBC.mallopt(_M_TRIM_THRESHOLD, kept_bytes)
        LIBC.mallopt(_M_ARENA_MAX, 1)  # With separate heaps, each thread would hoard its own freed chunks.


def trim_heap() -> None:
    """Make glibc return its free pages to the system."""
    if hasattr(LIBC, "malloc_trim"):
        LIBC.malloc_trim(0)


def schedule_as_batch() -> None:
    """Ask Linux for long time slices, and not to preempt other processes for each frame that arrives.

    Every context switch evicts chunks from the processor's caches.
    """
    if sys.platform != "linux":
        return
    with suppress(OSError, AttributeError, KeyError):
        if os.sched_getscheduler(0) != os.SCHED_OTHER:
            return  # Any other policy is the user's choice.
        attributes = _SCHED_ATTR.pack(_SCHED_ATTR.size, os.SCHED_BATCH, 0, os.nice(0), 0, _SLICE_NS, 0, 0)
        LIBC.syscall(_SCHED_SETATTR[os.uname().machine], 0, attributes, 0)


def is_clock_synchronised() -> bool | None:
    """Return whether the kernel knows of a program that keeps the clock right, or None if the system does not say."""
    if not hasattr(LIBC, "adjtimex"):
        return None
    # With a buffer of zeros, adjtimex only reports and changes nothing.
    clock_state = LIBC.adjtimex(ctypes.create_string_buffer(_TIMEX_BYTES))
    return 0 <= clock_state < _TIME_ERROR

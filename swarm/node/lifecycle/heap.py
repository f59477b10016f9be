"""Tunes glibc's allocator, the Linux scheduler and Python's garbage collector for processes that handle many chunks.

By default, glibc maps every block above 128 KiB afresh, and unmaps it when it is freed. An encoded chunk is twice that
size, so mapping and clearing its pages would cost more than the work on them.

Python makes a full collection only once the new objects number a quarter of the old ones, whatever their size. Imports
leave half a million objects, so the collector would wait for a hundred thousand more. Meanwhile, closed connections
would keep their buffers, because they are reference cycles.

Each setting is only an optimisation, and is skipped on a system that lacks it.
"""

import ctypes
import gc
import os
import struct
from collections.abc import Generator
from contextlib import contextmanager, suppress

# The parameters of mallopt, from malloc.h.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8

_MMAP_FROM_BYTES = 32 * 1024 * 1024
_KEPT_BYTES = 256 * 1024 * 1024
_LARGE_BYTES = 1024 * 1024
_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}
"""The numbers of this system call, which glibc wraps only since version 2.41."""
_SCHED_ATTR = struct.Struct("IIQiIQQQ")
"""The kernel's `sched_attr`: size, policy, flags, nice, priority, runtime, deadline and period."""
_SLICE_NS = 20_000_000


def keep_freed_chunks(kept_bytes: int = _KEPT_BYTES) -> None:
    """Make glibc keep up to `kept_bytes` of freed memory for reuse, instead of returning it to the system."""
    with suppress(OSError, AttributeError):
        libc = ctypes.CDLL(None)
        libc.mallopt(_M_MMAP_THRESHOLD, _MMAP_FROM_BYTES)
        libc.mallopt(_M_TRIM_THRESHOLD, kept_bytes)
        libc.mallopt(_M_ARENA_MAX, 1)  # With separate heaps, each thread would hoard its own freed chunks.


def schedule_as_batch() -> None:
    """Ask Linux for long time slices, and not to preempt other processes for each frame that arrives.

    Every context switch evicts chunks from the processor's caches.
    """
    with suppress(OSError, AttributeError, KeyError):
        if os.sched_getscheduler(0) != os.SCHED_OTHER:
            return  # Any other policy is the user's choice.
        attributes = _SCHED_ATTR.pack(_SCHED_ATTR.size, os.SCHED_BATCH, 0, os.nice(0), 0, _SLICE_NS, 0, 0)
        ctypes.CDLL(None).syscall(_SCHED_SETATTR[os.uname().machine], 0, attributes, 0)


def return_freed(size_bytes: int) -> None:
    """Return the heap's free pages to the system after freeing a tensor of this size, if it was a large one.

    glibc cannot reuse the hole of an aligned block for another of the same size. Without this, a loop over a model's
    tensors would therefore keep the memory of them all.
    """
    if size_bytes >= _LARGE_BYTES:
        with suppress(OSError, AttributeError):
            ctypes.CDLL(None).malloc_trim(0)


@contextmanager
def importing() -> Generator[None]:
    """Pause the garbage collector during large imports, which make little garbage but run a fifth slower with it."""
    gc.disable()
    try:
        yield
    finally:
        leave_imports_out_of_collections()
        gc.enable()


def leave_imports_out_of_collections() -> None:
    """Exclude all existing objects from future collections, which then become frequent and cheap."""
    gc.freeze()
    gc.collect()  # This resets the collector's count of old objects.

"""Sets how this process treats memory: freed chunks stay mapped, caches stay warm, and garbage is collected often.

By default glibc maps every block above 128 KiB anew and returns it when freed. An encoded chunk is twice that size:
mapping and clearing its pages costs more than the work on them.

Python's collector looks at all objects only when the new ones are a quarter of the old ones. It counts objects, not
bytes. Imports leave half a million objects, so the collector would wait for a hundred thousand more. Meanwhile closed
connections, which are reference cycles, would keep their buffers.
"""

import ctypes
import gc
import os
import struct
from collections.abc import Generator
from contextlib import contextmanager, suppress

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # malloc.h
_MMAP_FROM_BYTES = 32 * 1024 * 1024
_KEPT_BYTES = 256 * 1024 * 1024
_LARGE_BYTES = 1024 * 1024
_SCHED_SETATTR, _SLICE_NS = {"x86_64": 314, "aarch64": 274}, 20_000_000  # glibc wraps this call only since 2.41


def keep_freed_chunks(kept_bytes: int = _KEPT_BYTES) -> None:
    """Makes glibc keep freed chunks for this process. Does nothing where the C library has no mallopt."""
    with suppress(OSError, AttributeError):
        libc = ctypes.CDLL(None)
        libc.mallopt(_M_MMAP_THRESHOLD, _MMAP_FROM_BYTES)
        libc.mallopt(_M_TRIM_THRESHOLD, kept_bytes)
        libc.mallopt(_M_ARENA_MAX, 1)  # with a heap of its own, each thread would keep freed chunks apart


def schedule_as_batch() -> None:
    """Asks Linux for long time slices, and not to preempt others for each frame: a switch evicts chunks from caches."""
    with suppress(OSError, AttributeError, KeyError):
        if os.sched_getscheduler(0) == os.SCHED_OTHER:  # another policy is the user's choice
            sched_attr = struct.pack("IIQiIQQQ", 48, os.SCHED_BATCH, 0, os.nice(0), 0, _SLICE_NS, 0, 0)
            ctypes.CDLL(None).syscall(_SCHED_SETATTR[os.uname().machine], 0, sched_attr, 0)


def return_freed(size_bytes: int) -> None:
    """Call it after freeing one of many tensors: returns the heap's free pages to the system, if it was large.

    glibc cannot put an aligned block into the hole of an equal one. A loop over a model's tensors would keep them all.
    """
    if size_bytes >= _LARGE_BYTES:
        with suppress(OSError, AttributeError):
            ctypes.CDLL(None).malloc_trim(0)


@contextmanager
def importing() -> Generator[None]:
    """Pauses the collector for a program's large imports. They make little garbage, and it slows them by a fifth."""
    gc.disable()
    try:
        yield
    finally:
        leave_imports_out_of_collections()
        gc.enable()


def leave_imports_out_of_collections() -> None:
    """Leaves all present objects out of collections, which then look only at newer ones, come often and cost little."""
    gc.freeze()
    gc.collect()  # the collector's count of old objects begins anew

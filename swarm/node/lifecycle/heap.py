"""Tunes glibc's allocator and Python's garbage collector for processes that handle many chunks.

By default, glibc maps every block above 128 KiB afresh, and unmaps it when it is freed. An encoded chunk is twice that
size, so mapping and clearing its pages would cost more than the work on them.

Python makes a full collection only once the new objects number a quarter of the old ones, whatever their size. Imports
leave half a million objects, so the collector would wait for a hundred thousand more. Meanwhile, closed connections
would keep their buffers, because they are reference cycles.

Each setting is only an optimisation, and is skipped on a system that lacks it.
"""

import gc
from collections.abc import Generator
from contextlib import contextmanager

from swarm.platform.machine import trim_heap, tune_allocator

_MMAP_FROM_BYTES = 32 * 1024 * 1024
_KEPT_BYTES = 256 * 1024 * 1024
_LARGE_BYTES = 1024 * 1024


def keep_freed_chunks(kept_bytes: int = _KEPT_BYTES) -> None:
    """Make glibc keep up to `kept_bytes` of freed memory for reuse, instead of returning it to the system."""
    tune_allocator(_MMAP_FROM_BYTES, kept_bytes)


def return_freed(size_bytes: int) -> None:
    """Return the heap's free pages to the system after freeing a tensor of this size, if it was a large one.

    glibc cannot reuse the hole of an aligned block for another of the same size. Without this, a loop over a model's
    tensors would therefore keep the memory of them all.
    """
    if size_bytes >= _LARGE_BYTES:
        trim_heap()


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

"""Passes over whole vectors that let the event loop run in between: a gigabyte at once would block a peer for a while.

A pass yields between two slices, so other tasks may change things meanwhile. Small vectors take one slice and no pause.
So their passes do not change the order of events in virtual time (`benchmarks.memory_network`).
A piece that lies in a file is worked on in a thread, since a disk may take seconds for any read or write.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import reduce
from typing import TypeVar, TypeVarTuple

import numpy as np

from swarm.vector.grid import Grid, Readable, Writable
from swarm.vector.kernels import kernels

_ELEMENTS = 2**20
"""Elements between two pauses: a few milliseconds of work."""
_LEAST_PIECE = 2**12
"""A shorter piece counts as so many elements, because its cost is the Python code around it."""
DISK_THREADS = ThreadPoolExecutor(thread_name_prefix="chunks")
"""The loop of virtual time does their work itself, at once."""

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


class Turns:
    """Lets other tasks run whenever a pass has done enough elements."""

    def __init__(self) -> None:
        self._done = 0

    async def after(self, elements: int) -> None:
        """Call this after each piece of work with its number of elements."""
        self._done += max(elements, _LEAST_PIECE)
        if self._done >= _ELEMENTS:
            self._done = 0
            await asyncio.sleep(0)


def chunks_a_turn(grid: Grid) -> int:
    """How many chunks a pass takes between two pauses."""
    return -(-_ELEMENTS // max(grid.chunk_elements, _LEAST_PIECE))


async def on_disk(work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Does a piece of work in a thread. A cancelled caller ends only after it, so its pins outlast the thread."""
    done = asyncio.get_running_loop().run_in_executor(DISK_THREADS, work, *arguments)
    try:
        return await asyncio.shield(done)
    except asyncio.CancelledError:
        while not done.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([done])
        done.exception()  # nobody else looks at it
        raise


async def in_memory(work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Does a piece of work at once."""
    return work(*arguments)


def lie_on_disk(*vectors: Readable) -> bool:
    """Whether one of them lies in a file. Such vectors say so in `is_on_disk`."""
    return any(getattr(vector_N, "is_on_disk", False) for vector_N in vectors)


async def slices(elements: int) -> AsyncIterator[slice]:
    """The slices of a vector, one after the other."""
    for start in range(0, elements, _ELEMENTS):
        if start:
            await asyncio.sleep(0)
        yield slice(start, min(start + _ELEMENTS, elements))


async def is_zero(vector_N: Readable, elements: int) -> bool:
    """Whether the first so many elements are 0. The first slice nearly always tells."""
    async for part in slices(elements):
        if vector_N[part].any():
            return False
    return True


async def clear(vector_N: Writable) -> None:
    """vector_N = 0"""
    zeros_n = np.zeros(min(_ELEMENTS, vector_N.size), np.float32)
    async for part in slices(vector_N.size):
        vector_N[part] = zeros_n[: part.stop - part.start]


def largest_rms(update_N: Readable, grid: Grid) -> float:
    """The largest root mean square of a chunk; NaN or infinity if a chunk's sum of squares is."""
    return math.sqrt(reduce(_larger, (update_N[grid.bounds(chunk)] for chunk in range(grid.chunks)), 0.0))


async def rms_by_turns(update_N: Readable, grid: Grid) -> float:
    """As `largest_rms`, with turns for others between chunks."""
    largest, others = 0.0, Turns()
    for chunk in range(grid.chunks):
        largest = _larger(largest, update_N[grid.bounds(chunk)])
        await others.after(grid.length(chunk))
    return math.sqrt(largest)


def _larger(mean_square: float, x_n: np.ndarray) -> float:
    """The larger of `mean_square` and that of `x_n`. A value that is not finite stays."""
    if not math.isfinite(mean_square):
        return mean_square
    found = kernels.squared_norm(np.ascontiguousarray(x_n, np.float32)) / x_n.size
    return mean_square if found <= mean_square else found

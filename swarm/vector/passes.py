"""Tests, clears and measures whole vectors, piece by piece so that the event loop is never blocked for long.

A vector may be larger than memory, so it is only ever accessed in slices. Shapes: N elements of a vector, n of a slice.
"""

import asyncio
import math
from collections.abc import AsyncIterator
from functools import partial

import numpy as np

from swarm.vector.grid import Grid, Readable, Writable
from swarm.vector.kernels import kernels
from swarm.vector.threads import ELEMENTS_PER_YIELD, map_chunks


async def slices(elements: int) -> AsyncIterator[slice]:
    """Yield consecutive slices that cover a vector of this length, letting other tasks run between them."""
    for start in range(0, elements, ELEMENTS_PER_YIELD):
        if start:
            await asyncio.sleep(0)
        yield slice(start, min(start + ELEMENTS_PER_YIELD, elements))


async def is_zero(vector_N: Readable, elements: int) -> bool:
    """Return whether the first `elements` elements of a vector are all 0. The first slice nearly always decides."""
    async for part in slices(elements):
        if vector_N[part].any():
            return False
    return True


async def clear(vector_N: Writable) -> None:
    """Set all elements of a vector to 0."""
    zeros_n = np.zeros(min(ELEMENTS_PER_YIELD, vector_N.size), np.float32)
    async for part in slices(vector_N.size):
        vector_N[part] = zeros_n[: part.stop - part.start]


def largest_rms(update_N: Readable, grid: Grid) -> float:
    """Return the largest root mean square among a vector's chunks, which is not finite if any of them is not."""
    return root_of_largest([_mean_square(update_N, grid, chunk) for chunk in range(grid.chunks)])


async def largest_rms_async(update_N: Readable, grid: Grid) -> float:
    """Return the `largest_rms` without blocking the event loop."""
    mean_squares = await map_chunks(grid, partial(_mean_square, update_N, grid), range(grid.chunks), update_N)
    return root_of_largest(mean_squares)


def _mean_square(x_N: Readable, grid: Grid, chunk: int) -> float:
    x_n = np.ascontiguousarray(x_N[grid.bounds(chunk)], np.float32)
    return kernels.squared_norm(x_n) / grid.length(chunk)


def root_of_largest(mean_squares: list[float]) -> float:
    """Return the square root of the largest value, or NaN if any is NaN, which Python's own `max` could overlook."""
    return math.sqrt(np.max(mean_squares))

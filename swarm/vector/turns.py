"""Passes over whole vectors that let the event loop run in between: a gigabyte at once would block a peer for a while.

A pass yields between two slices, so other tasks may change things meanwhile. Small vectors take one slice and no pause.
So their passes do not change the order of events in virtual time (`benchmarks.memory_network`).
"""

import asyncio
from collections.abc import AsyncIterator

import numpy as np

from swarm.vector.grid import Readable, Vector, Writable

_ELEMENTS = 2**20
"""Elements between two pauses: a few milliseconds of work."""


class Turns:
    """Lets other tasks run whenever a pass has done enough elements."""

    def __init__(self) -> None:
        self._done = 0

    async def after(self, elements: int) -> None:
        """Call this after each piece of work with its number of elements."""
        self._done += elements
        if self._done >= _ELEMENTS:
            self._done = 0
            await asyncio.sleep(0)


async def slices(elements: int) -> AsyncIterator[slice]:
    """The slices of a vector, one after the other."""
    for start in range(0, elements, _ELEMENTS):
        if start:
            await asyncio.sleep(0)
        yield slice(start, min(start + _ELEMENTS, elements))


async def copy(into_N: Vector, from_N: Vector) -> None:
    """into_N = from_N"""
    async for part in slices(into_N.size):
        into_N[part] = from_N[part]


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

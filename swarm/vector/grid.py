"""The grid: how a flat vector is cut into chunks, the same for every peer of a run.

Shape letters in this package: N elements of a vector (or of the slice at hand), V state vectors, B elements
of a block.
"""

from dataclasses import dataclass
from typing import Protocol

import numpy as np
import numpy.typing as npt

Vector = npt.NDArray[np.float32]
"""A flat, C-contiguous float32 array."""
_TILE_ELEMENTS = 32_768


class Readable(Protocol):
    """A float32 vector that may be too large for memory: an array, a vector in a chunk store, or one in a file."""

    @property
    def size(self) -> int: ...

    def __getitem__(self, part: slice, /) -> Vector:
        """Some elements, as a view or as a copy."""
        ...


class Writable(Readable, Protocol):
    """Such a vector that can be changed. It may round what it gets, and a slice may be a copy: always write it back."""

    def __setitem__(self, part: slice, values_n: Vector, /) -> None: ...


@dataclass(frozen=True)
class Grid:
    """`elements` cut into chunks of `chunk_elements`; the last chunk may be shorter.

    Raises:
        ValueError: a size below one.
    """

    elements: int
    """Length of the whole vector."""
    chunk_elements: int
    """Length of every chunk except perhaps the last."""

    def __post_init__(self) -> None:
        if self.elements < 1:
            raise ValueError(f"a vector needs at least one element, got {self.elements}")
        if self.chunk_elements < 1:
            raise ValueError(f"a chunk needs at least one element, got {self.chunk_elements}")

    @property
    def chunks(self) -> int:
        """Number of chunks, at least one."""
        return -(-self.elements // self.chunk_elements)

    def bounds(self, chunk: int) -> slice:
        """Where a chunk lies in the vector.

        Raises:
            ValueError: no such chunk.
        """
        if not 0 <= chunk < self.chunks:
            raise ValueError(f"chunk {chunk} is not in a grid of {self.chunks}")
        start = chunk * self.chunk_elements
        return slice(start, min(start + self.chunk_elements, self.elements))

    def length(self, chunk: int) -> int:
        """Elements of a chunk; ValueError if there is no such chunk."""
        bounds = self.bounds(chunk)
        return bounds.stop - bounds.start


def add_weighted(sum_N: Vector, x_N: Vector, weight: np.float32) -> None:
    """sum += weight * x, tile by tile: each product stays in the processor's cache."""
    if weight == 1:
        np.add(sum_N, x_N, out=sum_N)
        return
    for start in range(0, x_N.size, _TILE_ELEMENTS):
        tile = slice(start, start + _TILE_ELEMENTS)
        sum_N[tile] += x_N[tile] * weight

"""Cuts a flat vector into chunks and fragments, the same for every peer of a run, and limits the values in it.

Shape letters in this package: N elements of a vector (or of the slice at hand), V state vectors, B elements
of a block.

Owners, frames, results and hashes share one grid, so one number names a chunk everywhere. A default chunk fits a
second-level cache, yet is large beside the cost of a frame and its line in the ledger.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from swarm.errors import ProtocolError

Vector = npt.NDArray[np.float32]
"""A flat, C-contiguous float32 array."""
StateVector = npt.NDArray[Any]
"""A vector of a state as it is held, hashed and sent: a `Vector`, or for a momentum in bfloat16 its bits."""
DType = np.dtype[Any]
FLOAT32: DType = np.dtype("<f4")
BFLOAT16: DType = np.dtype("<u2")
"""numpy has no bfloat16, so arrays hold the bits. `halved.py` converts them."""
_TILE_ELEMENTS = 32_768
MAX_MAGNITUDE = 2.0**100
"""Largest absolute value that may be encoded: 255 peers at weight 2**20 still sum to a finite float32."""

MIN_SCALE_BITS = 0x0080
"""The smallest normal bfloat16. A smaller scale is written as zero, because its inverse could overflow."""

_SUMMED_ELEMENTS = 262_144
"""Number of squares added up in float32; more would lose digits."""

Codes = npt.NDArray[np.int8]
"""One code per element, unpacked."""
ScaleBits = npt.NDArray[np.uint16]
"""One bfloat16 per block, as its bits."""
Buffer = bytes | bytearray | memoryview
"""Encoded bytes as a reader takes them."""


class Readable(Protocol):
    """A float32 vector that may be too large for memory: an array, a vector in a chunk store, or one in a file.

    The one exception is a state's momentum in `BFLOAT16`, whose slices are bits. Only the outer step computes on them.
    """

    @property
    def size(self) -> int: ...

    def __getitem__(self, part: slice, /) -> Vector:
        """Some elements, as a view or as a copy."""
        ...


def dtype_of(vector_N: Readable) -> DType:
    return vector_N[:0].dtype


def bytes_of(vectors: Iterable[Readable]) -> int:
    return sum(vector_N.size * dtype_of(vector_N).itemsize for vector_N in vectors)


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
        start = chunk * self.chunk_elements
        return slice(start, start + self.length(chunk))

    def length(self, chunk: int) -> int:
        """Elements of a chunk; ValueError if there is no such chunk."""
        left = self.elements - chunk * self.chunk_elements
        if chunk < 0 or left <= 0:
            raise ValueError(f"chunk {chunk} is not in a grid of {self.chunks}")
        return left if left < self.chunk_elements else self.chunk_elements


def add_weighted(sum_N: Vector, x_N: Vector, weight: np.float32) -> None:
    """sum += weight * x, tile by tile: each product stays in the processor's cache."""
    if weight == 1:
        np.add(sum_N, x_N, out=sum_N)
        return
    for start in range(0, x_N.size, _TILE_ELEMENTS):
        tile = slice(start, start + _TILE_ELEMENTS)
        sum_N[tile] += x_N[tile] * weight


@dataclass(frozen=True)
class Fragments:
    """`count` fragments of the vectors of a grid; each has at least one chunk.

    Of P strided fragments the first has chunks 0, P, 2P and so on, the second chunks 1, P + 1, 2P + 1, so each is a
    sample of the whole model. A contiguous fragment has neighbouring chunks, and so only a few layers, as in Streaming
    DiLoCo (arXiv 2501.18512). No fragment is longer than the first.

    A fragment is a vector of its own with its own grid, in which its chunks lie side by side. So a round needs to know
    only its own fragment, and only this class knows the layout.

    Shapes: N elements of the whole vector, F of a fragment.
    """

    whole: Grid
    count: int = 1
    layout: Literal["strided", "contiguous"] = "strided"

    def of_round(self, round_number: int) -> int:
        return (round_number - 1) % self.count

    @property
    def sweep_rounds(self) -> int:
        """Rounds in a row that together show all layers. Fewer may hold only embeddings, or only frozen weights."""
        return 1 if self.layout == "strided" else self.count

    def count_leading(self, elements: int, fragment: int, chunk: int) -> int:
        """How many of the whole vector's first `elements` lie in a chunk of a fragment."""
        there = self.whole.bounds(self.chunks(fragment)[chunk])
        return max(0, min(elements, there.stop) - there.start)

    def changed(self, first: int, last: int) -> range | list[int]:
        """The fragments that rounds `first` to `last` have changed."""
        if last - first + 1 >= self.count:
            return range(self.count)
        return [self.of_round(number) for number in range(first, last + 1)]

    def grid(self, fragment: int) -> Grid:
        if self.count == 1:
            return self.whole
        chunks, length = self.chunks(fragment), self.whole.chunk_elements
        return Grid((len(chunks) - 1) * length + self.whole.length(chunks[-1]), length)

    def chunks(self, fragment: int) -> range:
        """The fragment's chunks in the whole grid."""
        if self.layout == "strided":
            return range(fragment, self.whole.chunks, self.count)
        each, longer = divmod(self.whole.chunks, self.count)
        start = fragment * each + min(fragment, longer)
        return range(start, start + each + (fragment < longer))

    def locate(self, chunk: int) -> tuple[int, int]:
        """The fragment that has a chunk of the whole grid, and the chunk's number in that fragment."""
        if self.layout == "strided":
            return chunk % self.count, chunk // self.count
        each, longer = divmod(self.whole.chunks, self.count)
        return divmod(chunk, each + 1) if chunk < longer * (each + 1) else divmod(chunk - longer, each)

    def places(self, fragment: int) -> Iterator[tuple[slice, slice]]:
        """Where each chunk of the fragment lies: in the whole vector, and in the fragment's own vector."""
        start = 0
        for chunk in self.chunks(fragment):
            there = self.whole.bounds(chunk)
            stop = start + there.stop - there.start
            yield there, slice(start, stop)
            start = stop

    def part(self, vector_N: Vector, fragment: int) -> Vector:
        """One fragment's elements, [F], in a vector that holds all fragments one after the other."""
        start = sum(self.grid(before).elements for before in range(fragment))
        return vector_N[start : start + self.grid(fragment).elements]


class Quantised(NamedTuple):
    """Values as `swarm.vector.blocks` holds them: each is its code times the scale of its block."""

    codes_N: Codes
    block: int
    bits_K: ScaleBits


def check_size(data: Buffer, expected_bytes: int) -> None:
    """Raises ProtocolError unless `data` has exactly the bytes that are due."""
    size_bytes = memoryview(data).nbytes
    if size_bytes != expected_bytes:
        raise ProtocolError(f"an encoded chunk has {size_bytes} bytes where {expected_bytes} are due")


def is_encodable(values_N: Vector) -> bool:
    """Whether every value is finite and at most `MAX_MAGNITUDE`. A NaN makes both comparisons false."""
    # a signalling NaN sets the invalid flag, which must not become a warning
    with np.errstate(invalid="ignore"):
        return values_N.size == 0 or bool(values_N.min() >= -MAX_MAGNITUDE and values_N.max() <= MAX_MAGNITUDE)


def sum_of_squares(values_N: Vector) -> float:
    total = 0.0
    for start in range(0, values_N.size, _SUMMED_ELEMENTS):
        values_n = values_N[start : start + _SUMMED_ELEMENTS]
        total += float(np.dot(values_n, values_n))
    return total


def describe_unencodable(values_N: Vector) -> str:
    """The error message for values that `is_encodable` refuses."""
    bad = int(np.count_nonzero(~np.isfinite(values_N)))
    if bad:
        return f"{bad} of {values_N.size} values to encode are NaN or infinite; did training diverge?"
    return f"a value to encode exceeds 2**100 ({float(np.abs(values_N).max()):.3g}); did training diverge?"

"""Defines the basic vector types, and cuts a model's flat vector into chunks and fragments.

A *chunk* is the unit in which the vector is averaged, sent and hashed. Every peer of a run uses the same `Grid`, so one
number identifies a chunk everywhere. A chunk of the default size fits into a second-level cache, yet is large enough to
make the overhead of its message negligible. A *fragment* is the set of chunks that one round averages.

A *block* is a run of elements that share a quantisation scale, and a *tile* is a run that a loop handles at once. A
*state* is the Shared Base together with the outer optimizer's vectors.

Shape suffixes in this package: N elements of a vector (or of the slice at hand), n elements of a chunk or tile, V state
vectors, K blocks, B elements of a block.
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
"""One vector of a state, as it is stored, hashed and sent: a `Vector`, or the bits of a momentum in bfloat16."""
DType = np.dtype[Any]
FLOAT32: DType = np.dtype("<f4")
BFLOAT16: DType = np.dtype("<u2")
"""numpy has no bfloat16, so arrays hold the bits. `bfloat16.py` converts them."""
Codes = npt.NDArray[np.int8]
"""Quantised values, with one unpacked integer code per element."""
ScaleBits = npt.NDArray[np.uint16]
"""The scale of each quantisation block, as the bits of a bfloat16."""
Buffer = bytes | bytearray | memoryview
"""Encoded bytes, in any form that a decoder accepts."""

MAX_MAGNITUDE = 2.0**100
"""The largest absolute value that may be encoded. Even 255 peers at weight 2**20 then sum to a finite float32."""
MIN_SCALE_BITS = 0x0080
"""The smallest normal bfloat16. A smaller scale is written as zero, because its inverse could overflow."""
_TILE_ELEMENTS = 32_768
_MAX_SQUARES_IN_FLOAT32 = 262_144
"""Adding up more squares than this in float32 would lose digits."""


class Readable(Protocol):
    """A float32 vector that is read in slices, as it may not fit into memory: an array, a `StoredVector` or a file.

    The one exception to float32 is a momentum in `BFLOAT16`, whose slices are bits. Only the outer step uses those.
    """

    @property
    def size(self) -> int: ...

    def __getitem__(self, part: slice, /) -> Vector:
        """Return some elements, as a view or as a copy."""
        ...


class Writable(Readable, Protocol):
    """A `Readable` that can be changed, and may round what it is given. A slice may be a copy, so always assign it."""

    def __setitem__(self, part: slice, values_n: Vector, /) -> None: ...


def dtype_of(vector_N: Readable) -> DType:
    """Return the type of a vector's elements, without reading any."""
    return vector_N[:0].dtype


def bytes_of(vectors: Iterable[Readable]) -> int:
    """Return the total size of some vectors in bytes."""
    return sum(vector_N.size * dtype_of(vector_N).itemsize for vector_N in vectors)


@dataclass(frozen=True)
class Grid:
    """The division of a vector into chunks of equal length, except that the last one may be shorter.

    Raises:
        ValueError: One of the sizes is below 1.
    """

    elements: int
    """The length of the whole vector."""
    chunk_elements: int
    """The length of every chunk except perhaps the last."""

    def __post_init__(self) -> None:
        if self.elements < 1:
            raise ValueError(f"a vector needs at least one element, got {self.elements}")
        if self.chunk_elements < 1:
            raise ValueError(f"a chunk needs at least one element, got {self.chunk_elements}")

    @property
    def chunks(self) -> int:
        """The number of chunks, which is at least 1."""
        return -(-self.elements // self.chunk_elements)

    def bounds(self, chunk: int) -> slice:
        """Return a chunk's slice of the vector, or raise ValueError if there is no such chunk."""
        start = chunk * self.chunk_elements
        return slice(start, start + self.length(chunk))

    def length(self, chunk: int) -> int:
        """Return the number of elements in a chunk, or raise ValueError if there is no such chunk."""
        remaining = self.elements - chunk * self.chunk_elements
        if chunk < 0 or remaining <= 0:
            raise ValueError(f"chunk {chunk} is not in a grid of {self.chunks}")
        return remaining if remaining < self.chunk_elements else self.chunk_elements


@dataclass(frozen=True)
class Fragments:
    """The division of a grid's chunks into `count` fragments, of which each round averages one.

    With P strided fragments, the first has the chunks 0, P, 2P and so on, and the second 1, P + 1, 2P + 1, so each is a
    sample of the whole model. A contiguous fragment has neighbouring chunks, and so only a few layers, as in Streaming
    DiLoCo (arXiv 2501.18512). Every fragment has at least one chunk, and none is longer than the first.

    A fragment is treated as a vector of its own, with its own grid in which its chunks are side by side. A round
    therefore needs to know only its own fragment, and only this class knows the layout.
    """

    whole: Grid
    count: int = 1
    layout: Literal["strided", "contiguous"] = "strided"

    def of_round(self, round_number: int) -> int:
        """Return the fragment that a round averages. Rounds count from 1, and fragments from 0."""
        return (round_number - 1) % self.count

    @property
    def sweep_rounds(self) -> int:
        """How many consecutive rounds cover all layers. Fewer may hold only embeddings, or only frozen weights."""
        return 1 if self.layout == "strided" else self.count

    def count_leading(self, elements: int, fragment: int, chunk: int) -> int:
        """Return how many of the whole vector's first `elements` elements are in a given chunk of a fragment."""
        bounds = self.whole.bounds(self.chunks(fragment)[chunk])
        return max(0, min(elements, bounds.stop) - bounds.start)

    def changed(self, first: int, last: int) -> range | list[int]:
        """Return the fragments that the rounds from `first` to `last`, inclusive, have changed."""
        if last - first + 1 >= self.count:
            return range(self.count)
        return [self.of_round(number) for number in range(first, last + 1)]

    def grid(self, fragment: int) -> Grid:
        """Return the grid of a fragment's own vector."""
        if self.count == 1:
            return self.whole
        chunks = self.chunks(fragment)
        elements = (len(chunks) - 1) * self.whole.chunk_elements + self.whole.length(chunks[-1])
        return Grid(elements, self.whole.chunk_elements)

    def chunks(self, fragment: int) -> range:
        """Return the numbers that a fragment's chunks have in the whole grid."""
        if self.layout == "strided":
            return range(fragment, self.whole.chunks, self.count)

        # If the chunks do not divide evenly, the first few fragments have one more.
        usual_chunks, longer_fragments = divmod(self.whole.chunks, self.count)
        start = fragment * usual_chunks + min(fragment, longer_fragments)
        own_chunks = usual_chunks + 1 if fragment < longer_fragments else usual_chunks
        return range(start, start + own_chunks)

    def locate(self, chunk: int) -> tuple[int, int]:
        """Return the fragment that holds a chunk of the whole grid, and the chunk's number within that fragment."""
        if self.layout == "strided":
            return chunk % self.count, chunk // self.count

        usual_chunks, longer_fragments = divmod(self.whole.chunks, self.count)
        if chunk < longer_fragments * (usual_chunks + 1):
            return divmod(chunk, usual_chunks + 1)
        # Past the longer fragments, removing one chunk for each of them makes all fragments equally long.
        return divmod(chunk - longer_fragments, usual_chunks)

    def chunk_slices(self, fragment: int) -> Iterator[tuple[slice, slice]]:
        """Yield two slices for each chunk of a fragment: in the whole vector, and in the fragment's own vector."""
        start = 0
        for chunk in self.chunks(fragment):
            in_whole = self.whole.bounds(chunk)
            stop = start + in_whole.stop - in_whole.start
            yield in_whole, slice(start, stop)
            start = stop


class Quantised(NamedTuple):
    """Values in the form of `swarm.vector.blocks`, where each equals its code times the scale of its block."""

    codes_N: Codes
    block: int
    """The number of elements in a block."""
    bits_K: ScaleBits


def add_weighted(sum_N: Vector, x_N: Vector, weight: np.float32) -> None:
    """Add `weight * x_N` to `sum_N` in place, in tiles small enough for each product to stay in the CPU's cache."""
    if weight == 1:
        np.add(sum_N, x_N, out=sum_N)
        return
    for start in range(0, x_N.size, _TILE_ELEMENTS):
        tile = slice(start, start + _TILE_ELEMENTS)
        sum_N[tile] += x_N[tile] * weight


def sum_of_squares(values_N: Vector) -> float:
    """Return the squared norm of a vector."""
    total = 0.0
    for start in range(0, values_N.size, _MAX_SQUARES_IN_FLOAT32):
        values_n = values_N[start : start + _MAX_SQUARES_IN_FLOAT32]
        total += float(np.dot(values_n, values_n))
    return total


def check_size(data: Buffer, expected_bytes: int) -> None:
    """Check that an encoded chunk has exactly the expected size, and raise ProtocolError otherwise."""
    size_bytes = memoryview(data).nbytes
    if size_bytes != expected_bytes:
        raise ProtocolError(f"an encoded chunk has {size_bytes} bytes where {expected_bytes} are due")


def is_encodable(values_N: Vector) -> bool:
    """Return whether every value is finite, with a magnitude of at most `MAX_MAGNITUDE`."""
    if values_N.size == 0:
        return True
    # A NaN makes both comparisons false. A signalling NaN also sets the invalid flag, which must not become a warning.
    with np.errstate(invalid="ignore"):
        return bool(values_N.min() >= -MAX_MAGNITUDE and values_N.max() <= MAX_MAGNITUDE)


def describe_unencodable(values_N: Vector) -> str:
    """Return the error message for values that fail `is_encodable`."""
    non_finite = int(np.count_nonzero(~np.isfinite(values_N)))
    if non_finite:
        return f"{non_finite} of {values_N.size} values to encode are NaN or infinite; did training diverge?"
    return f"a value to encode exceeds 2**100 ({float(np.abs(values_N).max()):.3g}); did training diverge?"

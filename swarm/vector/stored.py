"""Typed vectors on top of a chunk store: `StoredVector` for the state, and `Int8Chunks` for residuals.

A `Grid` cuts a vector into chunks of equal length, except for a shorter last one. A `ChunkStore` keeps each chunk in a
*slot*, a block of memory or of a file. A `Version` maps one vector's chunks to slots, and shares those with other
versions until it writes to them (`chunk_store.py`). To *pin* a vector is to take such a copy-on-write snapshot.

Each class here wraps one `Version`. Whoever creates or pins a vector must release it, and the views that it hands out
are valid only until then.

Shapes: N elements of a whole vector, n of a chunk.
"""

from collections.abc import Iterable
from contextlib import AbstractContextManager
from typing import Self

import numpy as np
import numpy.typing as npt

from swarm.errors import StateError
from swarm.vector.blocks import BlockCodec, Int8Block
from swarm.vector.chunk_store import ChunkStore, Pinned, Version
from swarm.vector.codec_base import Codec, Encoded
from swarm.vector.grid import FLOAT32, Buffer, DType, Grid, Readable, StateVector, Vector, dtype_of
from swarm.vector.threads import map_chunks, scratch

INT8_CODEC = Int8Block(128)


def slot_bytes(grid: Grid, dtype: DType = FLOAT32) -> int:
    """Return the size of the slots that a store needs for the chunks of a grid."""
    return dtype.itemsize * grid.length(0)


def is_zeros(values_n: StateVector) -> bool:
    """Return whether all bits are zero. Negative zeros do not qualify, because they have a different digest."""
    bits_n = values_n.view(f"u{values_n.itemsize}")
    return not bits_n[0] and not bits_n.any()  # the first element usually decides, which saves a pass


class StoredVector(Pinned):
    """A `Readable` vector of float32 or bfloat16 in a chunk store.

    A slice within one chunk is a view, which is valid until `release`. Any other slice is a copy. All methods that
    write raise StateError if the store's disk refuses.
    """

    def __init__(self, grid: Grid, version: Version, dtype: DType = FLOAT32) -> None:
        self.grid = grid
        self.version = version
        self.dtype = dtype

    @classmethod
    def zeros(cls, grid: Grid, store: ChunkStore | None = None, dtype: DType = FLOAT32) -> Self:
        """Create a vector of zeros, by default in a new store in memory."""
        if store is None:
            store = ChunkStore(slot_bytes(grid, dtype))
        return cls(grid, store.zeros(grid.chunks), dtype)

    @classmethod
    def of(cls, grid: Grid, values_N: Readable, store: ChunkStore | None = None) -> Self:
        """Create a copy of a vector, by default in a new store in memory."""
        stored = cls.zeros(grid, store, dtype_of(values_N))
        for chunk in range(grid.chunks):
            stored._copy_chunk(chunk, values_N)
        return stored

    @classmethod
    async def copy_async(cls, grid: Grid, values_N: Readable, store: ChunkStore) -> Self:
        """Create a copy of a vector without blocking the event loop. One that is in `store` already is only pinned."""
        if isinstance(values_N, StoredVector) and values_N.version.store is store and values_N.grid == grid:
            return cls(grid, values_N.version.pin(), values_N.dtype)

        # The block releases the copy if this fails or is cancelled. On success, the new pin keeps its slots.
        with cls.zeros(grid, store, dtype_of(values_N)) as stored:

            def copy_chunk(chunk: int) -> None:
                stored._copy_chunk(chunk, values_N)

            await map_chunks(grid, copy_chunk, range(grid.chunks), stored, values_N)
            return stored.pin()

    @property
    def size(self) -> int:
        """The number of elements."""
        return self.grid.elements

    @property
    def is_on_disk(self) -> bool:
        """Whether the store is a file, so that any access may be slow."""
        return self.version.store.slots.is_on_disk

    def __getitem__(self, part: slice, /) -> Vector:
        start, stop, step = part.indices(self.size)
        assert step == 1, part
        if stop <= start:
            return np.empty(0, self.dtype)

        chunk_elements = self.grid.chunk_elements
        pieces: list[StateVector] = []
        for chunk in range(start // chunk_elements, (stop - 1) // chunk_elements + 1):
            chunk_start = chunk * chunk_elements
            pieces.append(self.chunk(chunk)[max(0, start - chunk_start) : stop - chunk_start])
        return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)

    def chunk(self, chunk: int) -> StateVector:
        """Return a view of a chunk. Never write to it, because other versions may share its memory."""
        return self.version.read(chunk)[: self._chunk_bytes(chunk)].view(self.dtype)

    def writing(self, chunk: int) -> AbstractContextManager[StateVector]:
        """Provide a buffer for a chunk's new values, like `Version.writing`, but with this vector's type."""
        return self.version.writing(chunk, self._chunk_bytes(chunk), self.dtype)

    def write(self, chunk: int, values_n: StateVector) -> None:
        """Replace a chunk's values. A chunk of zeros takes no space."""
        if is_zeros(values_n):
            self.version.clear(chunk)
            return
        with self.writing(chunk) as out_n:
            np.copyto(out_n, values_n, casting="no")

    def pin(self) -> Self:
        """Return a copy-on-write snapshot of this vector, which the caller must release."""
        return type(self)(self.grid, self.version.pin(), self.dtype)

    def release(self) -> None:
        self.version.release()

    def _chunk_bytes(self, chunk: int) -> int:
        return self.dtype.itemsize * self.grid.length(chunk)

    def _copy_chunk(self, chunk: int, values_N: Readable) -> None:
        self.write(chunk, values_N[self.grid.bounds(chunk)])


def pin_all(vectors: Iterable[StoredVector]) -> tuple[StoredVector, ...]:
    """Return a snapshot of each vector, for the caller to release."""
    return tuple(vector_N.pin() for vector_N in vectors)


def release_all(vectors: Iterable[StoredVector]) -> None:
    """Release each vector."""
    for vector_N in vectors:
        vector_N.release()


class Int8Chunks:
    """A vector in a chunk store that is quantised to int8, for a quarter of the size and an error of about 1 %.

    It holds quantisation errors and residuals. A chunk that is not `in` it counts as zeros.
    """

    def __init__(self, grid: Grid, version: Version) -> None:
        self.grid = grid
        self._version = version

    @classmethod
    def zeros(cls, grid: Grid, store: ChunkStore | None = None) -> Int8Chunks:
        """Create a vector of zeros, by default in a new store in memory."""
        if store is None:
            store = ChunkStore(int8_slot_bytes(grid))
        return cls(grid, store.zeros(grid.chunks))

    def __contains__(self, chunk: int) -> bool:
        return self._version.is_written(chunk)

    def put(self, chunk: int, values_n: Vector) -> None:
        """Quantise and store a chunk of finite values. A disk error raises StateError."""
        with self.writing(chunk) as data:
            INT8_CODEC.encode_into(data, values_n)

    def encode_keeping_error(self, chunk: int, values_n: Vector, codec: Codec, factor: float = 1.0) -> Encoded:
        """Return the encoding of some values in `codec`, and store `factor` times its error as this chunk.

        If the disk refuses, the error is dropped instead of failing, because other peers are waiting for the bytes.
        """
        try:
            # Some codecs can encode the values and quantise their error to int8 in a single pass.
            if isinstance(codec, BlockCodec) and codec.can_encode_twice:
                with self.writing(chunk) as error_out:
                    return codec.encode_twice(values_n, factor, error_out)

            error_n = scratch(values_n.size)
            data = codec.encode(values_n, error_n)
            if factor != 1:
                np.multiply(error_n, np.float32(factor), out=error_n)
            self.put(chunk, error_n)
        except StateError:
            return codec.encode(values_n)
        return data

    def writing(self, chunk: int) -> AbstractContextManager[npt.NDArray[np.uint8]]:
        """Provide a buffer for a chunk's new encoding in `INT8_CODEC`. A disk error raises StateError."""
        return self._version.writing(chunk, self._chunk_bytes(chunk))

    def put_codes(self, chunk: int, codes: Buffer) -> None:
        """Store a chunk that is already encoded. Invalid codes raise ProtocolError, and a disk error StateError."""
        INT8_CODEC.check(codes, self.grid.length(chunk))
        with self.writing(chunk) as data:
            data[:] = np.frombuffer(codes, np.uint8)

    def take(self, chunk: int, other: Int8Chunks) -> None:
        """Give a chunk the values that it has in another vector of the same store, without copying them."""
        self._version.take(chunk, other._version)

    def add_to(self, chunk: int, values_n: Vector, factor: float = 1.0) -> float | None:
        """Add `factor` times a chunk to `values_n`. Return the new squared norm, or None if the chunk is absent."""
        if chunk not in self:
            return None
        return INT8_CODEC.add_and_square(self.codes(chunk), factor, values_n)

    def get(self, chunk: int) -> Vector:
        """Return a chunk's values as a new array."""
        values_n = np.empty(self.grid.length(chunk), np.float32)
        INT8_CODEC.decode_into(self.codes(chunk), values_n, is_checked=True)  # stored codes are known to be valid
        return values_n

    def codes(self, chunk: int) -> Buffer:
        """Return a view of a chunk's encoding, valid until it changes or is released. An absent chunk is all zeros."""
        return self._version.read(chunk)[: self._chunk_bytes(chunk)].data

    def pin(self) -> Int8Chunks:
        """Return a copy-on-write snapshot, for example for another thread, which must release it."""
        return Int8Chunks(self.grid, self._version.pin())

    def clear(self) -> None:
        """Reset all chunks to zeros, freeing their slots. Unlike after `release`, the vector remains usable."""
        self._version.release()
        self._version = self._version.store.zeros(self.grid.chunks)

    def release(self) -> None:
        """Free this vector's slots. It must not be used afterwards."""
        self._version.release()

    def _chunk_bytes(self, chunk: int) -> int:
        return INT8_CODEC.encoded_bytes(self.grid.length(chunk))


def int8_slot_bytes(grid: Grid) -> int:
    """Return the size of the slots that a store needs for the int8 chunks of a grid."""
    return INT8_CODEC.encoded_bytes(grid.length(0))

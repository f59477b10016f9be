"""Vectors whose chunks lie in a chunk store: as float32 or bfloat16, or as int8 for residuals."""

from collections.abc import Iterable
from contextlib import AbstractContextManager
from typing import Self

import numpy as np

from swarm.errors import StateError
from swarm.vector.blocks import BlockCodec, Int8Block
from swarm.vector.chunk_store import ChunkStore, Pinned, Version
from swarm.vector.codec_base import Codec, Encoded
from swarm.vector.grid import FLOAT32, Buffer, DType, Grid, Readable, StateVector, Vector, dtype_of
from swarm.vector.turns import map_chunks, scratch

INT8_CODEC = Int8Block(128)


def slot_bytes(grid: Grid, dtype: DType = FLOAT32) -> int:
    """The size of slots for the chunks of a grid."""
    return dtype.itemsize * grid.length(0)


def is_zeros(values_n: StateVector) -> bool:
    bits_n = values_n.view(f"u{values_n.itemsize}")  # -0.0 has another digest than 0.0
    return not (bits_n[0] or bits_n.any())


class StoredVector(Pinned):
    """A `Readable`. A slice within one chunk is a view, which is good until `release`; any other slice is a copy."""

    def __init__(self, grid: Grid, version: Version, dtype: DType = FLOAT32) -> None:
        self.grid, self.version, self.dtype = grid, version, dtype

    @classmethod
    def zeros(cls, grid: Grid, store: ChunkStore | None = None, dtype: DType = FLOAT32) -> Self:
        """By default in a store of its own, in memory."""
        return cls(grid, (store or ChunkStore(slot_bytes(grid, dtype))).zeros(grid.chunks), dtype)

    @classmethod
    def of(cls, grid: Grid, values_N: Readable, store: ChunkStore | None = None) -> Self:
        """A copy of a vector. Raises StateError."""
        stored = cls.zeros(grid, store, dtype_of(values_N))
        for chunk in range(grid.chunks):
            stored._copy(chunk, values_N)
        return stored

    @classmethod
    async def copy_async(cls, grid: Grid, values_N: Readable, store: ChunkStore) -> Self:
        """As `of`, but other tasks run between chunks. A vector that lies in this store is only pinned."""
        if isinstance(values_N, StoredVector) and values_N.version.store is store and values_N.grid == grid:
            return cls(grid, values_N.version.pin(), values_N.dtype)
        with cls.zeros(grid, store, dtype_of(values_N)) as stored:
            await map_chunks(grid, lambda chunk: stored._copy(chunk, values_N), range(grid.chunks), stored, values_N)
            return stored.pin()

    @property
    def size(self) -> int:
        return self.grid.elements

    @property
    def is_on_disk(self) -> bool:
        return self.version.store.slots.is_on_disk

    def __getitem__(self, part: slice, /) -> Vector:
        start, stop, step = part.indices(self.size)
        assert step == 1, part
        if stop <= start:
            return np.empty(0, self.dtype)
        length = self.grid.chunk_elements
        pieces = [
            self.chunk(chunk)[max(0, start - chunk * length) : stop - chunk * length]
            for chunk in range(start // length, (stop - 1) // length + 1)
        ]
        return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)

    def chunk(self, chunk: int) -> StateVector:
        """A chunk, [n], without a copy. Never write to it."""
        return self.version.read(chunk)[: self.dtype.itemsize * self.grid.length(chunk)].view(self.dtype)

    def writing(self, chunk: int) -> AbstractContextManager[StateVector]:
        """As `Version.writing`, with [n] of this vector's type."""
        return self.version.writing(chunk, self.dtype.itemsize * self.grid.length(chunk), self.dtype)

    def write(self, chunk: int, values_n: StateVector) -> None:
        """Zeros take no room. Raises StateError."""
        if is_zeros(values_n):
            self.version.clear(chunk)
            return
        with self.writing(chunk) as into_n:
            np.copyto(into_n, values_n, casting="no")

    def pin(self) -> Self:
        return type(self)(self.grid, self.version.pin(), self.dtype)

    def release(self) -> None:
        self.version.release()

    def _copy(self, chunk: int, values_N: Readable) -> None:
        self.write(chunk, values_N[self.grid.bounds(chunk)])


def pin_all(vectors: Iterable[StoredVector]) -> tuple[StoredVector, ...]:
    return tuple(vector_N.pin() for vector_N in vectors)


def release_all(vectors: Iterable[StoredVector]) -> None:
    for vector_N in vectors:
        vector_N.release()


class Int8Chunks:
    """Keeps chunks of a vector in int8, in a chunk store: a quarter of their size, with an error of about one per
    cent."""

    def __init__(self, grid: Grid, version: Version) -> None:
        self.grid, self._version = grid, version

    @classmethod
    def zeros(cls, grid: Grid, store: ChunkStore | None = None) -> "Int8Chunks":
        """By default in a store of its own, in memory."""
        return cls(grid, (store or ChunkStore(int8_slot_bytes(grid))).zeros(grid.chunks))

    def __contains__(self, chunk: int) -> bool:
        return self._version.is_written(chunk)

    def put(self, chunk: int, values_n: Vector) -> None:
        """Keeps a chunk, float32 [n], of finite values. Raises StateError if the disk refuses."""
        with self._version.writing(chunk, self._size_of(chunk)) as data:
            INT8_CODEC.encode_into(data, values_n)

    def encode_keeping_error(self, chunk: int, values_n: Vector, codec: Codec, factor: float = 1.0) -> Encoded:
        """Encodes values, and keeps `factor` times the loss. A full disk drops it, as others wait for the bytes."""
        try:
            if isinstance(codec, BlockCodec) and codec.encodes_twice:
                with self._version.writing(chunk, self._size_of(chunk)) as lost:
                    return codec.encode_twice(values_n, factor, lost)
            data = codec.encode(values_n, lost_n := scratch(values_n.size))
            self.put(chunk, lost_n if factor == 1 else np.multiply(lost_n, np.float32(factor), out=lost_n))
        except StateError:
            return codec.encode(values_n)
        return data

    def put_codes(self, chunk: int, codes: Buffer) -> None:
        """As `put`, for a chunk that is encoded already. Raises ProtocolError for invalid codes."""
        INT8_CODEC.check(codes, self.grid.length(chunk))
        with self._version.writing(chunk, self._size_of(chunk)) as data:
            data[:] = np.frombuffer(codes, np.uint8)

    def take(self, chunk: int, other: "Int8Chunks") -> None:
        """Keeps a chunk as another vector of the same store has it. Nothing is copied."""
        self._version.take(chunk, other._version)

    def add_to(self, chunk: int, values_n: Vector, factor: float = 1.0) -> float | None:
        """values += factor * chunk. Returns their squared norm, unless there was nothing to add."""
        return INT8_CODEC.add_and_square(self.codes(chunk), factor, values_n) if chunk in self else None

    def get(self, chunk: int) -> Vector:
        """A chunk as a new array."""
        values_n = np.empty(self.grid.length(chunk), np.float32)
        INT8_CODEC.decode_into(self.codes(chunk), values_n, is_checked=True)
        return values_n

    def codes(self, chunk: int) -> Buffer:
        """The codes of a chunk, until it changes or is released. Those of zeros are zeros."""
        return self._version.read(chunk)[: self._size_of(chunk)].data

    def pin(self) -> "Int8Chunks":
        """The same chunks for another thread, which releases them."""
        return Int8Chunks(self.grid, self._version.pin())

    def clear(self) -> None:
        """Makes all chunks zeros."""
        self._version.release()
        self._version = self._version.store.zeros(self.grid.chunks)

    def release(self) -> None:
        self._version.release()

    def _size_of(self, chunk: int) -> int:
        return INT8_CODEC.encoded_bytes(self.grid.length(chunk))


def int8_slot_bytes(grid: Grid) -> int:
    """The size of slots for the int8 chunks of a grid."""
    return INT8_CODEC.encoded_bytes(grid.length(0))

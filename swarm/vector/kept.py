"""Keeps chunks of a vector in int8, in a chunk store: a quarter of their size, with an error of about one per cent."""

from collections.abc import Generator
from contextlib import contextmanager

import numpy as np

from swarm.vector.bounds import Buffer
from swarm.vector.chunk_store import ChunkStore, Version
from swarm.vector.grid import Grid, Vector
from swarm.vector.int8 import Int8Block
from swarm.vector.slots import Bytes

CODEC = Int8Block(128)


class Kept:
    """Some chunks of a grid. All others are zeros, and so is a chunk that the disk has refused."""

    def __init__(self, grid: Grid, version: Version) -> None:
        self.grid, self._version = grid, version

    @classmethod
    def zeros(cls, grid: Grid, store: ChunkStore | None = None) -> "Kept":
        """By default in a store of its own, in memory."""
        return cls(grid, (store or ChunkStore(slot_bytes(grid))).zeros(grid.chunks))

    def __contains__(self, chunk: int) -> bool:
        return self._version.is_written(chunk)

    def put(self, chunk: int, values_n: Vector) -> None:
        """Keeps a chunk, float32 [n], of finite values. Raises StateError if the disk refuses."""
        with self._writing(chunk) as data:
            CODEC.encode_into(data, values_n)

    def put_codes(self, chunk: int, codes: Buffer) -> None:
        """As `put`, for a chunk that is encoded already. Raises ProtocolError for invalid codes."""
        CODEC.check(codes, self.grid.length(chunk))
        with self._writing(chunk) as data:
            data[:] = np.frombuffer(codes, np.uint8)

    def take(self, chunk: int, other: "Kept") -> None:
        """Keeps a chunk as another vector of the same store has it. Nothing is copied."""
        self._version.take(chunk, other._version)

    def add_to(self, chunk: int, values_n: Vector, factor: float = 1.0) -> None:
        """values += factor * chunk"""
        if chunk in self:
            CODEC.accumulate(self.codes(chunk), values_n.size, factor, values_n, is_checked=True)

    def get(self, chunk: int) -> Vector:
        """A chunk as a new array."""
        values_n = np.empty(self.grid.length(chunk), np.float32)
        CODEC.decode_into(self.codes(chunk), values_n, is_checked=True)
        return values_n

    def codes(self, chunk: int) -> Buffer:
        """The codes of a chunk, until it changes or is released. Those of zeros are zeros."""
        return self._version.read(chunk)[: self._size_of(chunk)].data

    def pin(self) -> "Kept":
        """The same chunks for another thread, which releases them."""
        return Kept(self.grid, self._version.pin())

    def clear(self) -> None:
        """Makes all chunks zeros."""
        self._version.release()
        self._version = self._version.store.zeros(self.grid.chunks)

    def release(self) -> None:
        self._version.release()

    @contextmanager
    def _writing(self, chunk: int) -> Generator[Bytes]:
        try:
            with self._version.writing(chunk, self._size_of(chunk)) as data:
                yield data
        except BaseException:
            self._version.clear(chunk)  # the slot may hold the codes of any earlier chunk
            raise

    def _size_of(self, chunk: int) -> int:
        return CODEC.encoded_bytes(self.grid.length(chunk))


def slot_bytes(grid: Grid) -> int:
    """The size of slots for the int8 chunks of a grid."""
    return CODEC.encoded_bytes(grid.length(0))

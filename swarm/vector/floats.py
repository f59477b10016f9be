"""The codecs without blocks: `float32` and `bfloat16`.

A bfloat16 is the upper half of a float32, rounded half to even. Both directions use integer arithmetic on bit patterns,
so the bits are the same on every CPU, even for subnormal values.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator

import numpy as np

from swarm.errors import ProtocolError
from swarm.vector.grid import MAX_MAGNITUDE, Buffer, Vector, all_fit, check_size, unfit

OnTile = Callable[[slice, Vector], None]
"""A function for one tile: takes the tile's place in the slice, and the memory of its values."""
_F32 = np.dtype("<f4")
_BF16 = np.dtype("<u2")
_TILE_ELEMENTS = 65_536
_MAX_BF16_BITS = np.float32(MAX_MAGNITUDE).view(np.uint32) >> 16


class TiledCodec(ABC):
    """The decoding half of a `Codec`, which documents the methods.

    Each codec adds its layout: encoding, the check, and decoding of one tile.
    """

    name: str

    def __init__(self, tile_elements: int) -> None:
        self._tile = tile_elements
        self._scratch = np.empty(tile_elements, np.float32)

    @abstractmethod
    def encoded_bytes(self, elements: int) -> int: ...

    @abstractmethod
    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> bytes: ...

    @abstractmethod
    def check(self, data: Buffer, elements: int) -> None: ...

    def is_within(self, data: Buffer, elements: int, max_rms: float) -> bool:
        write_tile = self._writer(data, elements, 1)
        squares = 0.0
        for tile in self._tiles(elements):
            values_n = self._scratch[: tile.stop - tile.start]
            write_tile(tile, values_n)
            squares += float(np.dot(values_n, values_n))
        return squares <= max_rms * max_rms * elements

    def decode(self, data: Buffer, elements: int) -> Vector:
        out_N = np.empty(elements, np.float32)
        self.decode_into(data, out_N)
        return out_N

    def decode_into(self, data: Buffer, out_N: Vector, is_checked: bool = False) -> None:
        if not is_checked:
            self.check(data, out_N.size)
        self._on_tiles(self._writer(data, out_N.size, 1), out_N)

    def accumulate(
        self,
        data: Buffer,
        elements: int,
        weight: float,
        sum_N: Vector,
        is_first: bool = False,
        is_checked: bool = False,
    ) -> None:
        assert sum_N.size == elements, (sum_N.size, elements)
        if not is_checked:
            self.check(data, elements)
        prepare = self._writer if is_first else self._adder
        self._on_tiles(prepare(data, elements, weight), sum_N)

    @abstractmethod
    def _writer(self, data: Buffer, elements: int, weight: float) -> OnTile:
        """Writes weight * decoded over a tile. The bytes were checked."""

    def _adder(self, data: Buffer, elements: int, weight: float) -> OnTile:
        """Adds weight * decoded to a tile. The bytes were checked."""
        write_tile = self._writer(data, elements, weight)

        def add_tile(tile: slice, sum_n: Vector) -> None:
            scratch_n = self._scratch[: sum_n.size]
            write_tile(tile, scratch_n)
            np.add(sum_n, scratch_n, out=sum_n)

        return add_tile

    def _on_tiles(self, on_tile: OnTile, values_N: Vector) -> None:
        for tile in self._tiles(values_N.size):
            on_tile(tile, values_N[tile])

    def _tiles(self, elements: int) -> Iterator[slice]:
        for start in range(0, elements, self._tile):
            yield slice(start, min(start + self._tile, elements))


class Float32Codec(TiledCodec):
    """Plain little-endian float32, for tests, comparisons and lossless runs."""

    name = "float32"

    def __init__(self) -> None:
        super().__init__(_TILE_ELEMENTS)

    def encoded_bytes(self, elements: int) -> int:
        return elements * _F32.itemsize

    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> bytes:
        if not all_fit(values_N):
            raise ValueError(unfit(values_N))
        if lost_N is not None:
            assert lost_N.shape == values_N.shape, (lost_N.shape, values_N.shape)
            lost_N.fill(0)
        return values_N.astype(_F32, copy=False).tobytes()

    def check(self, data: Buffer, elements: int) -> None:
        check_size(data, self.encoded_bytes(elements))
        if not all_fit(np.frombuffer(data, _F32)):
            raise ProtocolError("a float32 chunk has a value that is not finite or out of range")

    def _writer(self, data: Buffer, elements: int, weight: float) -> OnTile:
        values_N = np.frombuffer(data, _F32)

        def write_tile(tile: slice, out_n: Vector) -> None:
            # a copy keeps every bit; a product would lose subnormal values where a thread flushes them
            np.copyto(out_n, values_N[tile])
            if weight != 1:
                np.multiply(out_n, np.float32(weight), out=out_n)

        return write_tile


class Bfloat16Codec(TiledCodec):
    """Little-endian bfloat16: a relative error of at most 2**-8 for every normal value, without blocks."""

    name = "bfloat16"

    def __init__(self) -> None:
        super().__init__(_TILE_ELEMENTS)

    def encoded_bytes(self, elements: int) -> int:
        return elements * _BF16.itemsize

    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> bytes:
        if not all_fit(values_N):
            raise ValueError(unfit(values_N))
        assert lost_N is None or lost_N.shape == values_N.shape, (lost_N.shape, values_N.shape)
        encoded_N = np.empty(values_N.size, _BF16)
        for tile in self._tiles(values_N.size):
            bits_n = values_N[tile].view(np.uint32)
            rounded_n = self._scratch[: bits_n.size].view(np.uint32)
            # add 0x7FFF, and one more where the last kept bit is 1: halves go to the even neighbour
            np.right_shift(bits_n, 16, out=rounded_n)
            np.bitwise_and(rounded_n, 1, out=rounded_n)
            np.add(rounded_n, 0x7FFF, out=rounded_n)
            np.add(rounded_n, bits_n, out=rounded_n)
            np.right_shift(rounded_n, 16, out=rounded_n)
            np.copyto(encoded_N[tile], rounded_n, casting="unsafe")
            if lost_N is not None:
                np.left_shift(rounded_n, 16, out=rounded_n)
                np.subtract(values_N[tile], rounded_n.view(np.float32), out=lost_N[tile])
        return encoded_N.tobytes()

    def check(self, data: Buffer, elements: int) -> None:
        check_size(data, self.encoded_bytes(elements))
        # without its sign bit, a larger pattern is a larger magnitude; infinity and NaN are the largest
        magnitudes_N = np.frombuffer(data, _BF16) & 0x7FFF
        if magnitudes_N.size and magnitudes_N.max() > _MAX_BF16_BITS:
            raise ProtocolError("a bfloat16 chunk has a value that is not finite or out of range")

    def _writer(self, data: Buffer, elements: int, weight: float) -> OnTile:
        encoded_N = np.frombuffer(data, _BF16)

        def write_tile(tile: slice, out_n: Vector) -> None:
            bits_n = out_n.view(np.uint32)
            np.copyto(bits_n, encoded_N[tile])
            np.left_shift(bits_n, 16, out=bits_n)
            if weight != 1:
                np.multiply(out_n, np.float32(weight), out=out_n)

        return write_tile

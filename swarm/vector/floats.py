"""The codecs `float32` and `bfloat16`, which encode each value on its own, without blocks or scales.

A bfloat16 is the upper half of a float32, rounded half to even. Both directions use integer arithmetic on bit patterns,
so the bits are the same on every CPU, even for subnormal values.
"""

from abc import abstractmethod
from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from swarm.errors import ProtocolError
from swarm.vector.codec_base import Codec
from swarm.vector.grid import MAX_MAGNITUDE, Buffer, Vector, check_size, describe_unencodable, is_encodable

_F32 = np.dtype("<f4")
_BF16 = np.dtype("<u2")
_TILE_ELEMENTS = 65_536
_MAX_BF16_BITS = np.float32(MAX_MAGNITUDE).view(np.uint32) >> 16


class TiledCodec(Codec):
    """The common part of the floating-point codecs, which decodes in tiles that fit into the CPU's cache.

    A subclass supplies `encode`, `check` and the decoding of one tile.
    """

    _dtype: np.dtype[Any]
    """The type of an encoded value."""

    def encoded_bytes(self, elements: int) -> int:
        return elements * self._dtype.itemsize

    def is_within(self, data: Buffer, elements: int, max_rms: float) -> bool:
        encoded_N = np.frombuffer(data, self._dtype)
        sum_squared = 0.0
        for tile in self._tiles(elements):
            values_n = np.empty(tile.stop - tile.start, np.float32)
            self._decode_tile(encoded_N[tile], values_n)
            sum_squared += float(np.dot(values_n, values_n))
        return sum_squared <= max_rms * max_rms * elements

    def _accumulate(self, data: Buffer, weight: float, sum_N: Vector, is_first: bool) -> None:
        encoded_N = np.frombuffer(data, self._dtype)
        for tile in self._tiles(sum_N.size):
            sum_n = sum_N[tile]
            values_n = sum_n if is_first else np.empty_like(sum_n)
            self._decode_tile(encoded_N[tile], values_n)
            # Even a multiplication by 1 would lose subnormal values in a thread that flushes them to zero.
            if weight != 1:
                np.multiply(values_n, np.float32(weight), out=values_n)
            if not is_first:
                np.add(sum_n, values_n, out=sum_n)

    @abstractmethod
    def _decode_tile(self, encoded_n: npt.NDArray[Any], out_n: Vector) -> None:
        """Decode one tile of already checked values into `out_n`."""

    def _tiles(self, elements: int) -> Iterator[slice]:
        for start in range(0, elements, _TILE_ELEMENTS):
            yield slice(start, min(start + _TILE_ELEMENTS, elements))


class Float32Codec(TiledCodec):
    """Plain little-endian float32, for tests, comparisons and lossless runs."""

    name = "float32"
    _dtype = _F32

    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> bytes:
        if not is_encodable(values_N):
            raise ValueError(describe_unencodable(values_N))
        if lost_N is not None:
            assert lost_N.shape == values_N.shape, (lost_N.shape, values_N.shape)
            lost_N.fill(0)
        return values_N.astype(_F32, copy=False).tobytes()

    def check(self, data: Buffer, elements: int) -> None:
        check_size(data, self.encoded_bytes(elements))
        if not is_encodable(np.frombuffer(data, _F32)):
            raise ProtocolError("a float32 chunk has a value that is not finite or out of range")

    def _decode_tile(self, encoded_n: npt.NDArray[Any], out_n: Vector) -> None:
        np.copyto(out_n, encoded_n)


class Bfloat16Codec(TiledCodec):
    """Little-endian bfloat16, which has a relative error of at most 2**-8 for every normal value."""

    name = "bfloat16"
    _dtype = _BF16

    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> bytes:
        if not is_encodable(values_N):
            raise ValueError(describe_unencodable(values_N))
        assert lost_N is None or lost_N.shape == values_N.shape, (lost_N.shape, values_N.shape)
        encoded_N = np.empty(values_N.size, _BF16)

        for tile in self._tiles(values_N.size):
            bits_n = values_N[tile].view(np.uint32)
            rounded_n = np.empty_like(bits_n)
            # Add 0x7FFF, plus 1 if the last bit that is kept is odd, so that ties go to the even neighbour.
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
        # Without the sign bit, a larger bit pattern is a larger magnitude, and infinity and NaN are the largest.
        magnitudes_N = np.frombuffer(data, _BF16) & 0x7FFF
        if magnitudes_N.size and magnitudes_N.max() > _MAX_BF16_BITS:
            raise ProtocolError("a bfloat16 chunk has a value that is not finite or out of range")

    def _decode_tile(self, encoded_n: npt.NDArray[Any], out_n: Vector) -> None:
        bits_n = out_n.view(np.uint32)
        np.copyto(bits_n, encoded_n)
        np.left_shift(bits_n, 16, out=bits_n)

"""Blockwise absmax quantisation: B neighbours share one bfloat16 scale, and every value becomes a small integer code.

`int8` and `int4` differ only in their limit, and in how their codes lie in bytes. For a block with largest magnitude m
and codes in [-L, L], the scale is m / L rounded to bfloat16. The code of a value is value / scale rounded half to even,
and the decoded value is code * scale. Rounding the scale lets m / scale exceed L by at most L / 512, so no code exceeds
L.

Decoded values are the same bits on every CPU. A code below 2**7 times a scale of 8 significant bits is exact in
float32, so fused multiply-adds change nothing. A scale is zero or normal, so flush-to-zero mode changes nothing either.
Encoding decoded values gives the same bytes again. CPUs may differ by one code where a value lies half-way between two
codes; only the update's author encodes that value.

A bfloat16 scale takes half the bytes of a float32, so blocks can be half as long. The loops over values are in
`kernels`.
"""

from abc import abstractmethod

import numpy as np
import numpy.typing as npt

from swarm.errors import ProtocolError
from swarm.vector.codec_base import Codec
from swarm.vector.grid import (
    MAX_MAGNITUDE,
    Buffer,
    Codes,
    Quantised,
    ScaleBits,
    Vector,
    check_size,
    describe_unencodable,
)
from swarm.vector.kernels import kernels

_SCALE = np.dtype("<u2")
"""A scale on the wire: the upper half of a float32, read as an unsigned integer."""
_TILE_ELEMENTS = 1024
"""As `TILE` in `_kernels.c`."""
_LIFT = np.uint8(16)
"""Moves a code to the high half of its byte. numpy multiplies bytes twelve times as fast as it shifts them left."""


class BlockCodec(Codec):
    """All of a `Codec` but the bytes of the codes.

    Layout: all scales (little-endian bfloat16, one per block), then all codes. The last block may be short. A block of
    zeros, or of values too small for a normal scale, has scale 0 and codes 0.
    """

    _limit: int
    """Codes lie in [-_limit, _limit]."""

    def __init__(self, block_elements: int) -> None:
        if block_elements < 1:
            raise ValueError(f"a block needs at least one element, got {block_elements}")
        self._block = block_elements
        bits_1 = np.empty(1, np.uint16)
        kernels.encode(np.array([MAX_MAGNITUDE], np.float32), 1, self._limit, bits_1, np.empty(1, np.int8), None)
        self._max_scale_bits = int(bits_1[0])

    def encoded_bytes(self, elements: int) -> int:
        return self._blocks(elements) * _SCALE.itemsize + self._code_bytes(elements)

    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> memoryview:
        data = np.empty(self.encoded_bytes(values_N.size), np.uint8)
        self.encode_into(data, values_N, lost_N)
        return data.data

    def encode_into(self, data: npt.NDArray[np.uint8], values_N: Vector, lost_N: Vector | None = None) -> None:
        """As `encode`, into memory of exactly `encoded_bytes`. After a ValueError it may hold anything."""
        assert values_N.dtype == np.float32, values_N.dtype
        assert lost_N is None or (lost_N.shape, lost_N.dtype) == (values_N.shape, values_N.dtype), lost_N
        bits_K = np.empty(self._blocks(values_N.size), np.uint16)
        split = bits_K.nbytes
        codes_N = self._room(data[split:], values_N.size)
        # NaN fails the comparison as well
        if not kernels.encode(values_N, self._block, self._limit, bits_K, codes_N, lost_N) <= MAX_MAGNITUDE:
            raise ValueError(describe_unencodable(values_N))
        data[:split] = bits_K.astype(_SCALE, copy=False).view(np.uint8)
        self._pack(codes_N, data[split:])

    @property
    def encodes_twice(self) -> bool:
        return _TILE_ELEMENTS % self._block == 0 and _SCALE.isnative

    def encode_twice(self, values_N: Vector, factor: float, lost: npt.NDArray[np.uint8]) -> memoryview:
        """As `encode`. The same pass writes `factor` times the loss to `lost`, encoded by `Int8Block(128)`."""
        data, size = np.empty(self.encoded_bytes(values_N.size), np.uint8), values_N.size
        split = self._blocks(size) * _SCALE.itemsize
        bits_K, codes_N = data[:split].view(np.uint16), self._room(data[split:], size)
        of_loss = lost[:-size].view(np.uint16), lost[-size:].view(np.int8)
        largest = kernels.encode_twice(values_N, self._block, self._limit, bits_K, codes_N, factor, *of_loss)
        if not largest <= MAX_MAGNITUDE:
            raise ValueError(describe_unencodable(values_N))
        self._pack(codes_N, data[split:])
        return data.data

    def check(self, data: Buffer, elements: int) -> None:
        self.checked(data, elements)

    def checked(self, data: Buffer, elements: int) -> Quantised:
        """The codes and scales in some bytes, for a loop that decodes as it goes. Raises as `check` does."""
        check_size(data, self.encoded_bytes(elements))
        bits_K, codes_N = self._parts(data, elements)
        match kernels.check(codes_N, self._block, bits_K, self._max_scale_bits, self._limit):
            case "":
                return Quantised(codes_N, self._block, bits_K)
            case "scale":
                raise ProtocolError(f"an {self.name} chunk has a scale that is negative, not finite or out of range")
            case "code":
                raise ProtocolError(f"an {self.name} chunk has the code {-self._limit - 1}, which no encoder writes")
            case "zero scale":
                raise ProtocolError(f"an {self.name} chunk has a block of scale zero whose codes are not zero")

    def is_within(self, data: Buffer, elements: int, max_rms: float) -> bool:
        bits_K, codes_N = self._parts(data, elements)
        largest_scale = float(np.uint32(int(bits_K.max(initial=0)) << 16).view(np.float32))
        if 0 <= largest_scale * self._limit < max_rms:  # no value reaches the bound, so the codes need no pass
            return True
        return kernels.squares(codes_N, self._block, bits_K) <= max_rms * max_rms * elements

    def add_and_square(self, data: Buffer, weight: float, sum_N: Vector) -> float:
        """As `accumulate`, for bytes that were checked. The same pass finds the squared norm of the sum."""
        bits_K, codes_N = self._parts(data, sum_N.size)
        return kernels.accumulate(codes_N, self._block, bits_K, weight, sum_N)

    def _accumulate(self, data: Buffer, weight: float, sum_N: Vector, is_first: bool) -> None:
        bits_K, codes_N = self._parts(data, sum_N.size)
        kernel = kernels.dequantise if is_first else kernels.accumulate
        kernel(codes_N, self._block, bits_K, weight, sum_N)

    @abstractmethod
    def _code_bytes(self, elements: int) -> int:
        """Bytes that `elements` codes take."""

    @abstractmethod
    def _room(self, packed: npt.NDArray[np.uint8], elements: int) -> Codes:
        """Memory for codes that `_pack` packs next."""

    @abstractmethod
    def _pack(self, codes_N: Codes, packed: npt.NDArray[np.uint8]) -> None:
        """Writes the bytes of the codes."""

    @abstractmethod
    def _unpack(self, packed: Codes, elements: int) -> Codes:
        """The codes in these bytes. Bytes that no encoder packs give codes out of range."""

    def _parts(self, data: Buffer, elements: int) -> tuple[ScaleBits, Codes]:
        """The bits of the scales (K,) and the codes (N,) inside encoded bytes."""
        bits_K = np.frombuffer(data, _SCALE, self._blocks(elements)).astype(np.uint16)  # a copy: frames begin anywhere
        return bits_K, self._unpack(np.frombuffer(data, np.int8, -1, bits_K.nbytes), elements)

    def _blocks(self, elements: int) -> int:
        return -(-elements // self._block)


class Int8Block(BlockCodec):
    """Codes in [-127, 127], one byte each, in order."""

    name = "int8"
    _limit = 127

    def _code_bytes(self, elements: int) -> int:
        return elements

    def _room(self, packed: npt.NDArray[np.uint8], elements: int) -> Codes:
        return packed.view(np.int8)

    def _pack(self, codes_N: Codes, packed: npt.NDArray[np.uint8]) -> None:
        """Does nothing: the codes lie in `packed`."""

    def _unpack(self, packed: Codes, elements: int) -> Codes:
        return packed


class Int4Block(BlockCodec):
    """Codes in [-7, 7], four bits each in two's complement. If the number of values is odd, the last high half is 0.

    Byte i holds the code of value i in its low half and the code of value i + H in its high half. H is half the slice's
    length, rounded up. So both halves of the slice are contiguous runs, and packing costs a few per cent of an encode.
    Neighbours in one byte would need strided access.
    """

    name = "int4"
    _limit = 7

    def _code_bytes(self, elements: int) -> int:
        return (elements + 1) // 2

    def _room(self, packed: npt.NDArray[np.uint8], elements: int) -> Codes:
        return np.empty(elements, np.int8)

    def _pack(self, codes_N: Codes, packed: npt.NDArray[np.uint8]) -> None:
        half = packed.size
        np.bitwise_and(codes_N[:half].view(np.uint8), np.uint8(0x0F), out=packed)
        high_h = packed[: codes_N.size - half]
        np.bitwise_or(high_h, codes_N[half:].view(np.uint8) * _LIFT, out=high_h)

    def _unpack(self, packed: Codes, elements: int) -> Codes:
        half = packed.size
        if elements % 2 and packed[-1] >> 4:
            raise ProtocolError("an int4 chunk has padding that is not zero")
        codes_N = np.empty(elements, np.int8)
        # the arithmetic shift carries the sign of a code down
        np.right_shift((packed.view(np.uint8) * _LIFT).view(np.int8), 4, out=codes_N[:half])
        np.right_shift(packed[: elements - half], 4, out=codes_N[half:])
        return codes_N

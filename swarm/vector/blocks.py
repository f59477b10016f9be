"""The codecs `int8` and `int4`, in which each block of values shares a scale, and each value becomes an integer code.

This is blockwise absmax quantisation. For a block whose largest magnitude is m, and codes in [-L, L], the scale is
m / L rounded to bfloat16. A value's code is value / scale, rounded half to even, and it decodes to code * scale.
Rounding the scale lets m / scale exceed L by at most L / 512, so no code exceeds L. A bfloat16 scale takes half the
bytes of a float32, which allows blocks that are half as long. The two codecs differ only in L and in their packing.

Decoded values have the same bits on every CPU. A code below 2**7 times a scale with 8 significant bits is exact in
float32, so fused multiply-adds change nothing. A scale is zero or normal, so flush-to-zero mode changes nothing either.
Encoding the decoded values gives the same bytes again. Encoding gives the same bytes on every CPU too, because a value
is multiplied by the inverse scale, and rounded, in two separate steps.

The loops over the values are in `kernels`. In their arguments, `bits_K` holds the scales as the bits of bfloat16, and
`lost_N` receives the quantisation error. Shapes: N values, K blocks.
"""

from abc import abstractmethod

import numpy as np
import numpy.typing as npt

from swarm.errors import ProtocolError
from swarm.vector.bfloat16 import from_bfloat16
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
"""Must equal `TILE` in `_kernels.c`."""
_TO_HIGH_NIBBLE = np.uint8(16)
"""Multiplying by this shifts a byte left by four bits, which numpy does twelve times as fast as a real shift."""


class BlockCodec(Codec):
    """The common part of the blockwise codecs. A subclass defines the range of the codes, and how they are packed.

    An encoding holds all scales, as one little-endian bfloat16 per block, followed by all codes. The last block may be
    short. A block of zeros, or of values too small for a normal scale, has the scale 0 and only codes of 0.
    """

    _limit: int
    """The largest magnitude of a code."""

    def __init__(self, block_elements: int) -> None:
        if block_elements < 1:
            raise ValueError(f"a block needs at least one element, got {block_elements}")
        self._block = block_elements

        # Find the largest valid scale by encoding the largest valid value.
        bits_1 = np.empty(1, np.uint16)
        kernels.encode(np.array([MAX_MAGNITUDE], np.float32), 1, self._limit, bits_1, np.empty(1, np.int8), None)
        self._max_scale_bits = int(bits_1[0])

    @property
    def block_elements(self) -> int:
        """The number of values that share a scale."""
        return self._block

    def encoded_bytes(self, elements: int) -> int:
        return self._blocks(elements) * _SCALE.itemsize + self._code_bytes(elements)

    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> memoryview:
        data = np.empty(self.encoded_bytes(values_N.size), np.uint8)
        self.encode_into(data, values_N, lost_N)
        return data.data

    def encode_into(self, data: npt.NDArray[np.uint8], values_N: Vector, lost_N: Vector | None = None) -> None:
        """Like `encode`, but into a buffer of exactly `encoded_bytes`, which may hold anything after a ValueError."""
        assert values_N.dtype == np.float32, values_N.dtype
        assert lost_N is None or (lost_N.shape, lost_N.dtype) == (values_N.shape, values_N.dtype), lost_N
        bits_K = np.empty(self._blocks(values_N.size), np.uint16)
        scale_bytes = bits_K.nbytes
        codes_N = self._code_buffer(data[scale_bytes:], values_N.size)

        largest = kernels.encode(values_N, self._block, self._limit, bits_K, codes_N, lost_N)
        if not largest <= MAX_MAGNITUDE:  # NaN fails as well
            raise ValueError(describe_unencodable(values_N))

        data[:scale_bytes] = bits_K.astype(_SCALE, copy=False).view(np.uint8)
        self._pack(codes_N, data[scale_bytes:])

    @property
    def can_encode_twice(self) -> bool:
        """Whether `encode_twice` supports this block size and this machine's byte order."""
        return _TILE_ELEMENTS % self._block == 0 and _SCALE.isnative

    def encode_twice(self, values_N: Vector, factor: float, error_out: npt.NDArray[np.uint8]) -> memoryview:
        """Like `encode`, but the same pass also writes `factor` times the error to `error_out` as `Int8Block(128)`."""
        elements = values_N.size
        data = np.empty(self.encoded_bytes(elements), np.uint8)
        scale_bytes = self._blocks(elements) * _SCALE.itemsize
        bits_K = data[:scale_bytes].view(np.uint16)
        codes_N = self._code_buffer(data[scale_bytes:], elements)
        # Like any int8 encoding, `error_out` holds the scales first, and then one byte for each value.
        error_bits = error_out[:-elements].view(np.uint16)
        error_codes_N = error_out[-elements:].view(np.int8)

        largest = kernels.encode_twice(
            values_N, self._block, self._limit, bits_K, codes_N, factor, error_bits, error_codes_N
        )
        if not largest <= MAX_MAGNITUDE:
            raise ValueError(describe_unencodable(values_N))

        self._pack(codes_N, data[scale_bytes:])
        return data.data

    def check(self, data: Buffer, elements: int) -> None:
        self.parse(data, elements)

    def parse(self, data: Buffer, elements: int) -> Quantised:
        """Check some bytes like `check`, and return their codes and scales, for a loop that decodes as it goes."""
        check_size(data, self.encoded_bytes(elements))
        bits_K, codes_N = self._split(data, elements)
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
        bits_K, codes_N = self._split(data, elements)
        largest_scale_bits = int(bits_K.max(initial=0))
        largest_scale = float(np.uint32(largest_scale_bits << 16).view(np.float32))
        if 0 <= largest_scale * self._limit < max_rms:
            return True  # no single value can reach the bound, so the codes need not be read
        return kernels.squares(codes_N, self._block, bits_K) <= max_rms * max_rms * elements

    def add_and_square(self, data: Buffer, weight: float, sum_N: Vector) -> float:
        """Add already checked bytes like `accumulate`, and return the sum's squared norm from the same pass."""
        bits_K, codes_N = self._split(data, sum_N.size)
        return kernels.accumulate(codes_N, self._block, bits_K, weight, sum_N)

    def inner_product(self, data: Buffer, values_N: Vector) -> float:
        bits_K, codes_N = self._split(data, values_N.size)
        return kernels.inner_product(codes_N, self._block, bits_K, values_N)

    def squares_and_sample(self, data: Buffer, elements: int, stride: int) -> tuple[float, Vector]:
        bits_K, codes_N = self._split(data, elements)
        sampled_blocks = np.arange(0, elements, stride) // self._block
        sample = codes_N[::stride] * from_bfloat16(bits_K[sampled_blocks])
        return kernels.squares(codes_N, self._block, bits_K), sample

    def _accumulate(self, data: Buffer, weight: float, sum_N: Vector, is_first: bool) -> None:
        bits_K, codes_N = self._split(data, sum_N.size)
        kernel = kernels.dequantise if is_first else kernels.accumulate
        kernel(codes_N, self._block, bits_K, weight, sum_N)

    @abstractmethod
    def _code_bytes(self, elements: int) -> int:
        """Return the packed size of this many codes."""

    @abstractmethod
    def _code_buffer(self, packed: npt.NDArray[np.uint8], elements: int) -> Codes:
        """Return memory for the unpacked codes that `_pack` will then write to `packed`. It may be `packed` itself."""

    @abstractmethod
    def _pack(self, codes_N: Codes, packed: npt.NDArray[np.uint8]) -> None:
        """Write the codes to `packed` in their wire format."""

    @abstractmethod
    def _unpack(self, packed: Codes, elements: int) -> Codes:
        """Return the codes in some packed bytes. Bytes that no encoder writes give codes that are out of range."""

    def _split(self, data: Buffer, elements: int) -> tuple[ScaleBits, Codes]:
        """Return the scales and the unpacked codes of an encoding."""
        # `astype` copies the scales, which aligns them: the bytes of a frame may begin at any address.
        bits_K = np.frombuffer(data, _SCALE, self._blocks(elements)).astype(np.uint16)
        packed = np.frombuffer(data, np.int8, offset=bits_K.nbytes)
        return bits_K, self._unpack(packed, elements)

    def _blocks(self, elements: int) -> int:
        return -(-elements // self._block)


class Int8Block(BlockCodec):
    """The codec with codes in [-127, 127], which take one byte each, in order."""

    name = "int8"
    usual_block_elements = 128
    _limit = 127

    def _code_bytes(self, elements: int) -> int:
        return elements

    def _code_buffer(self, packed: npt.NDArray[np.uint8], elements: int) -> Codes:
        return packed.view(np.int8)

    def _pack(self, codes_N: Codes, packed: npt.NDArray[np.uint8]) -> None:
        """Do nothing, because the codes were written to `packed` directly."""

    def _unpack(self, packed: Codes, elements: int) -> Codes:
        return packed


class Int4Block(BlockCodec):
    """The codec with codes in [-7, 7], which take four bits each, in two's complement.

    Byte i holds the code of value i in its low nibble, and that of value i + H in its high nibble, where H is half the
    number of values, rounded up. If that number is odd, the last high nibble is 0. Each half of the values is thus a
    contiguous run, and packing costs a few per cent of an encode. Neighbours in one byte would need strided access.
    """

    name = "int4"
    usual_block_elements = 64
    max_error_share = 0.3
    _limit = 7

    def _code_bytes(self, elements: int) -> int:
        return (elements + 1) // 2

    def _code_buffer(self, packed: npt.NDArray[np.uint8], elements: int) -> Codes:
        return np.empty(elements, np.int8)

    def _pack(self, codes_N: Codes, packed: npt.NDArray[np.uint8]) -> None:
        half = packed.size
        np.bitwise_and(codes_N[:half].view(np.uint8), np.uint8(0x0F), out=packed)
        with_high_nibble = packed[: codes_N.size - half]
        np.bitwise_or(with_high_nibble, codes_N[half:].view(np.uint8) * _TO_HIGH_NIBBLE, out=with_high_nibble)

    def _unpack(self, packed: Codes, elements: int) -> Codes:
        half = packed.size
        if elements % 2 and packed[-1] >> 4:
            raise ProtocolError("an int4 chunk has padding that is not zero")

        # An arithmetic shift from the high nibble extends a code's sign, so the low nibbles are moved up first.
        codes_N = np.empty(elements, np.int8)
        np.right_shift((packed.view(np.uint8) * _TO_HIGH_NIBBLE).view(np.int8), 4, out=codes_N[:half])
        np.right_shift(packed[: elements - half], 4, out=codes_N[half:])
        return codes_N

"""The codecs `int2` and `int3`, which quantise blocks to very few bits, but keep the largest value of each block.

With so few bits, an outlier would spoil the scale of its whole block. Each block's largest value, its *top*, is
therefore sent separately, as a bfloat16 with its position. Every other value becomes a small positive or negative
multiple of the block's scale. `few_bits.py` describes the codes, and supplies the loops.

Decoded values have the same bits on every CPU, as with `int8`. However, encoding them again may give other bytes.

Shapes: N values, K blocks, Q bytes of one block's codes.
"""

import numpy as np
import numpy.typing as npt

from swarm.errors import ProtocolError
from swarm.vector.codec_base import Codec
from swarm.vector.fallback.few_bits import CODEBOOKS, unpack_codes
from swarm.vector.few_bits import few_bits
from swarm.vector.grid import (
    MAX_MAGNITUDE,
    MIN_SCALE_BITS,
    Buffer,
    ScaleBits,
    Vector,
    check_size,
    describe_unencodable,
    sum_of_squares,
)

_BFLOAT16 = np.dtype("<u2")
_HEADER_BYTES = 5
"""The bytes per block for its scale, its top and the top's position."""
_MAX_TOP_BITS = int(np.float32(MAX_MAGNITUDE).view(np.uint32) >> 16)
_WITHOUT_SIGN = np.uint16(0x7FFF)

_Bytes = npt.NDArray[np.uint8]


class FewBitCodec(Codec):
    """The common part of `int2` and `int3`, whose subclasses define the number of bits and their limits.

    An encoding holds the scales of all blocks, then their tops, then the positions of the tops, and then all codes. The
    codes of a short last block are padded with zeros to a whole block. A block of zeros is encoded as zeros.
    """

    block_sizes = (64, 128, 256)
    _bits: int
    """The number of bits in a code."""

    def __init__(self, block_elements: int) -> None:
        if block_elements not in self.block_sizes:
            raise ValueError(f"an {self.name} block has 64, 128 or 256 elements, not {block_elements}")
        self._block = block_elements
        self._code_bytes = block_elements * self._bits // 8
        """The size of one block's codes."""

    def encoded_bytes(self, elements: int) -> int:
        return self._blocks(elements) * (_HEADER_BYTES + self._code_bytes)

    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> bytes:
        assert values_N.dtype == np.float32, values_N.dtype
        assert lost_N is None or (lost_N.shape, lost_N.dtype) == (values_N.shape, values_N.dtype), lost_N
        blocks = self._blocks(values_N.size)
        scales_K = np.empty(blocks, np.uint16)
        tops_K = np.empty(blocks, np.uint16)
        positions_K = np.empty(blocks, np.uint8)
        packed = np.empty(blocks * self._code_bytes, np.uint8)

        largest = few_bits.encode(self._bits, values_N, self._block, scales_K, tops_K, positions_K, packed, lost_N)
        if not largest <= MAX_MAGNITUDE:  # NaN fails as well
            raise ValueError(describe_unencodable(values_N))

        sections = (scales_K.astype(_BFLOAT16, copy=False), tops_K.astype(_BFLOAT16, copy=False), positions_K, packed)
        return b"".join(section.data for section in sections)

    def check(self, data: Buffer, elements: int) -> None:
        check_size(data, self.encoded_bytes(elements))
        scales_K, tops_K, positions_K, packed = self._split(data, elements)
        last_block_elements = elements - (scales_K.size - 1) * self._block
        self._check_headers(scales_K, tops_K, positions_K, last_block_elements)

        packed_KQ = packed.reshape(-1, self._code_bytes)
        if self._codes_at(packed_KQ, positions_K).any():
            raise ProtocolError(f"an {self.name} chunk has a code beside a largest value, which no encoder writes")
        if packed_KQ[scales_K == 0].any():
            raise ProtocolError(f"an {self.name} chunk has a block of scale zero whose codes are not zero")
        if last_block_elements < self._block:
            padding = unpack_codes(self._bits, packed_KQ[-1], self._block)[0, last_block_elements:]
            if padding.any():
                raise ProtocolError(f"an {self.name} chunk has padding that is not zero")

    def _check_headers(
        self, scales_K: ScaleBits, tops_K: ScaleBits, positions_K: _Bytes, last_block_elements: int
    ) -> None:
        """Check each block's top, scale and position. Positive bfloat16 values compare like their bit patterns."""
        magnitudes_K = tops_K & _WITHOUT_SIGN
        is_too_small_K = (magnitudes_K < MIN_SCALE_BITS) & (tops_K != 0)
        if ((magnitudes_K > _MAX_TOP_BITS) | is_too_small_K).any():
            raise ProtocolError(f"an {self.name} chunk has a largest value that is not finite or out of range")

        max_scales_K = np.minimum(magnitudes_K, CODEBOOKS[self._bits].max_scale_bits)
        is_out_of_range_K = (scales_K < MIN_SCALE_BITS) | (scales_K > max_scales_K)
        if (is_out_of_range_K & (scales_K != 0)).any():
            raise ProtocolError(
                f"an {self.name} chunk has a scale that is negative, not finite or above its largest value"
            )

        is_beyond_block = (positions_K >= self._block).any()
        is_beyond_last_block = positions_K[-1:].max(initial=0) >= last_block_elements
        is_set_without_top = (positions_K[magnitudes_K == 0] != 0).any()
        if is_beyond_block or is_beyond_last_block or is_set_without_top:
            raise ProtocolError(f"an {self.name} chunk has its largest value at a place outside its block")

    def is_within(self, data: Buffer, elements: int, max_rms: float) -> bool:
        # No scale exceeds its block's top, which gives a cheap upper bound that often settles the question.
        _, tops_K, _, _ = self._split(data, elements)
        magnitudes_K = ((tops_K & _WITHOUT_SIGN).astype(np.uint32) << 16).view(np.float32)
        largest_multiple = float(CODEBOOKS[self._bits].multiples[-1])
        upper_bound = largest_multiple**2 * float(np.dot(magnitudes_K, magnitudes_K)) * self._block
        max_squared_norm = max_rms * max_rms * elements
        if upper_bound <= max_squared_norm:
            return True

        values_N = np.empty(elements, np.float32)
        self.decode_into(data, values_N, is_checked=True)
        return sum_of_squares(values_N) <= max_squared_norm

    def _accumulate(self, data: Buffer, weight: float, sum_N: Vector, is_first: bool) -> None:
        scales_K, tops_K, positions_K, packed = self._split(data, sum_N.size)
        few_bits.decode(self._bits, sum_N, self._block, scales_K, tops_K, positions_K, packed, weight, not is_first)

    def _split(self, data: Buffer, elements: int) -> tuple[ScaleBits, ScaleBits, _Bytes, _Bytes]:
        """Return the scales, the tops, their positions and the packed codes of an encoding."""
        raw = np.frombuffer(data, np.uint8)
        blocks = self._blocks(elements)
        positions_start = 2 * _BFLOAT16.itemsize * blocks
        codes_start = positions_start + blocks

        # Copying aligns the 16-bit values, since the bytes of a frame may begin at any address.
        scales_and_tops = raw[:positions_start].copy().view(_BFLOAT16).astype(np.uint16, copy=False)
        return scales_and_tops[:blocks], scales_and_tops[blocks:], raw[positions_start:codes_start], raw[codes_start:]

    def _codes_at(self, packed_KQ: _Bytes, positions_K: _Bytes) -> _Bytes:
        """Return the code at one given position in each block, without unpacking the others."""
        # Byte i holds two bits of value i of each quarter of the block, and likewise for third bits and eighths.
        blocks_K = np.arange(positions_K.size)
        quarter = self._block // 4
        quarters_K, bytes_K = np.divmod(positions_K, np.uint8(quarter))
        codes_K = (packed_KQ[blocks_K, bytes_K] >> (2 * quarters_K)) & np.uint8(0b11)
        if self._bits == 3:
            eighths_K, bytes_K = np.divmod(positions_K, np.uint8(self._block // 8))
            third_bits_K = (packed_KQ[blocks_K, quarter + bytes_K] >> eighths_K) & np.uint8(1)
            codes_K |= third_bits_K << np.uint8(2)
        return codes_K

    def _blocks(self, elements: int) -> int:
        return -(-elements // self._block)


class Int2Block(FewBitCodec):
    """The codec whose values are plus or minus 1 or 4 times their block's scale."""

    name = "int2"
    usual_block_elements = 128
    result_codec = "int3"
    max_norm_growth = 1.62
    max_error_share = 0.6
    _bits = 2


class Int3Block(FewBitCodec):
    """The codec whose values are plus or minus 1, 3, 6 or 10 times their block's scale."""

    name = "int3"
    usual_block_elements = 256
    max_norm_growth = 1.6
    max_error_share = 0.5
    _bits = 3

"""Blockwise quantisation to few bits, with the largest value of each block as it is.

`int2` and `int3` share this code. An outlier would spoil the scale of its whole block, so the largest value is sent
beside the codes, as a bfloat16 with its place. Every other value becomes plus or minus a few scales (`few_bits`).

Decoded values are the same bits on every CPU, as with `int8`. Encoding decoded values need not give the same bytes.
"""

import numpy as np
import numpy.typing as npt

from swarm.errors import ProtocolError
from swarm.vector.codec_base import Codec
from swarm.vector.fallback.few_bits import SIZES, unpack_codes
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
_HEAD_BYTES = 5
"""Bytes per block for its scale, its largest value, and that value's place."""
_MAX_BITS = int(np.float32(MAX_MAGNITUDE).view(np.uint32) >> 16)
_SIGN = 0x8000

_Bytes = npt.NDArray[np.uint8]
_Parts = tuple[ScaleBits, ScaleBits, _Bytes, _Bytes]
"""Scales, largest values, their places, and codes."""


class FewBitCodec(Codec):
    """All of a `Codec` but the size of its codes.

    Layout: the scales of all blocks, their largest values, the places of those values, then all codes (`few_bits`). The
    codes of a short last block are padded with zeros to a whole block. A block of zeros is encoded as zeros.
    """

    _bits: int
    """Of a code."""

    def __init__(self, block_elements: int) -> None:
        if block_elements not in (64, 128, 256):
            raise ValueError(f"an {self.name} block has 64, 128 or 256 elements, not {block_elements}")
        self._block = block_elements
        self._code_bytes = block_elements * self._bits // 8
        """Bytes of one block's codes."""

    def encoded_bytes(self, elements: int) -> int:
        return self._blocks(elements) * (_HEAD_BYTES + self._code_bytes)

    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> bytes:
        assert values_N.dtype == np.float32, values_N.dtype
        assert lost_N is None or (lost_N.shape, lost_N.dtype) == (values_N.shape, values_N.dtype), lost_N
        blocks = self._blocks(values_N.size)
        scales_K, tops_K = np.empty(blocks, np.uint16), np.empty(blocks, np.uint16)
        places_K, packed = np.empty(blocks, np.uint8), np.empty(blocks * self._code_bytes, np.uint8)
        largest = few_bits.encode(self._bits, values_N, self._block, scales_K, tops_K, places_K, packed, lost_N)
        if not largest <= MAX_MAGNITUDE:  # NaN fails the comparison as well
            raise ValueError(describe_unencodable(values_N))
        heads = (scales_K.astype(_BFLOAT16, copy=False), tops_K.astype(_BFLOAT16, copy=False), places_K)
        return b"".join((*(head.data for head in heads), packed.data))

    def check(self, data: Buffer, elements: int) -> None:
        check_size(data, self.encoded_bytes(elements))
        scales_K, tops_K, places_K, packed = self._parts(data, elements)
        magnitudes_K = tops_K & ~np.uint16(_SIGN)
        is_zero_K = magnitudes_K == 0
        if ((magnitudes_K > _MAX_BITS) | ((magnitudes_K < MIN_SCALE_BITS) & (tops_K != 0))).any():
            raise ProtocolError(f"an {self.name} chunk has a largest value that is not finite or out of range")
        is_scaled_K = scales_K != 0
        most_K = np.minimum(magnitudes_K, SIZES[self._bits].most_scale_bits)
        if (is_scaled_K & ((scales_K < MIN_SCALE_BITS) | (scales_K > most_K))).any():
            raise ProtocolError(
                f"an {self.name} chunk has a scale that is negative, not finite or above its largest value"
            )
        last = elements - (scales_K.size - 1) * self._block
        if (places_K >= self._block).any() or (places_K[is_zero_K] != 0).any() or places_K[-1:].max(initial=0) >= last:
            raise ProtocolError(f"an {self.name} chunk has its largest value at a place outside its block")
        packed_KQ = packed.reshape(-1, self._code_bytes)
        if self._codes_at(packed_KQ, places_K).any():
            raise ProtocolError(f"an {self.name} chunk has a code beside a largest value, which no encoder writes")
        if packed_KQ[~is_scaled_K].any():
            raise ProtocolError(f"an {self.name} chunk has a block of scale zero whose codes are not zero")
        if last < self._block and unpack_codes(self._bits, packed_KQ[-1], self._block)[0, last:].any():
            raise ProtocolError(f"an {self.name} chunk has padding that is not zero")

    def is_within(self, data: Buffer, elements: int, max_rms: float) -> bool:
        _, tops_K, _, _ = self._parts(data, elements)
        largest_K = ((tops_K & ~np.uint16(_SIGN)).astype(np.uint32) << 16).view(np.float32)
        # No scale is above its block's largest value. This bound is cheap, and often settles the question.
        bound = float(SIZES[self._bits].sizes[-1]) ** 2 * float(np.dot(largest_K, largest_K)) * self._block
        if bound <= max_rms * max_rms * elements:
            return True
        values_N = np.empty(elements, np.float32)
        self.decode_into(data, values_N, is_checked=True)
        return sum_of_squares(values_N) <= max_rms * max_rms * elements

    def _accumulate(self, data: Buffer, weight: float, sum_N: Vector, is_first: bool) -> None:
        few_bits.decode(self._bits, sum_N, self._block, *self._parts(data, sum_N.size), weight, not is_first)

    def _parts(self, data: Buffer, elements: int) -> _Parts:
        raw, blocks = np.frombuffer(data, np.uint8), self._blocks(elements)
        # a copy: the bytes of a frame may begin anywhere
        heads_2K = raw[: 4 * blocks].copy().view(_BFLOAT16).astype(np.uint16, copy=False)
        return heads_2K[:blocks], heads_2K[blocks:], raw[4 * blocks : 5 * blocks], raw[5 * blocks :]

    def _codes_at(self, packed_KQ: _Bytes, places_K: _Bytes) -> _Bytes:
        """The code at one place in each block."""
        blocks_K, quarter, eighth = np.arange(places_K.size), self._block // 4, self._block // 8
        turns_K, rests_K = np.divmod(places_K, np.uint8(quarter))
        codes_K = (packed_KQ[blocks_K, rests_K] >> (2 * turns_K)) & np.uint8(3)
        if self._bits == 3:
            turns_K, rests_K = np.divmod(places_K, np.uint8(eighth))
            codes_K |= ((packed_KQ[blocks_K, quarter + rests_K] >> turns_K) & np.uint8(1)) << np.uint8(2)
        return codes_K

    def _blocks(self, elements: int) -> int:
        return -(-elements // self._block)


class Int2Block(FewBitCodec):
    """Values of 1 or 4 scales, in blocks of 64, 128 or 256."""

    name = "int2"
    _bits = 2


class Int3Block(FewBitCodec):
    """Values of 1, 3, 6 or 10 scales, in blocks of 64, 128 or 256."""

    name = "int3"
    _bits = 3

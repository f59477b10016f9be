"""The loops of the codecs `int2` and `int3` in numpy, for machines without a compiler and as a reference in tests.

`swarm/vector/few_bits.py` describes the format. A block's largest value, its *top*, is stored separately, and every
other value becomes a multiple of the block's scale. The results must match those of `_few_bits.c` bit for bit, so even
the order of additions is the same.

Shapes: N values, K blocks, B elements of a block, Q bytes of a block's codes, L SIMD lanes of the compiled loops.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from swarm.vector.grid import MIN_SCALE_BITS, ScaleBits, Vector

_LANES = 16
_SIGN_BIT = 0x8000
# The shifts that place four 2-bit fields, or eight single bits, in one byte.
_PAIR_SHIFTS = np.arange(0, 8, 2, dtype=np.uint8)[:, None]
_BIT_SHIFTS = np.arange(8, dtype=np.uint8)[:, None]

Bytes = npt.NDArray[np.uint8]


@dataclass(frozen=True)
class Codebook:
    """The magnitudes that a codec can represent."""

    multiples: Vector
    """The magnitudes in ascending order, as multiples of the block's scale."""
    guesses: Vector
    """The thresholds between them while the scale is being fitted, as multiples of the block's mean magnitude."""
    max_scale_bits: int
    """The largest scale at which no decoded value exceeds `MAX_MAGNITUDE`."""

    @property
    def edges(self) -> Vector:
        """The thresholds between the magnitudes once the scale is known, which are their midpoints."""
        return (self.multiples[1:] + self.multiples[:-1]) / np.float32(2)


CODEBOOKS = {
    2: Codebook(np.array([1, 4], np.float32), np.array([1.2], np.float32), 0x7080),  # 2^100 / 4
    3: Codebook(np.array([1, 3, 6, 10], np.float32), np.array([0.6, 1.3, 2.3], np.float32), 0x6FCC),  # 2^100 / 10
}
"""The codebook for each number of bits."""


def encode(
    bits: int,
    values_N: Vector,
    block: int,
    scales_K: ScaleBits,
    tops_K: ScaleBits,
    positions_K: Bytes,
    packed: Bytes,
    lost_N: Vector | None,
) -> float:
    """Encode `values_N` into the other arrays, and return the largest magnitude, or NaN if a value is NaN.

    `tops_K` and `positions_K` receive each block's largest value and its position, and `lost_N` the encoding error.
    """
    blocks = scales_K.size
    elements = values_N.size
    codebook = CODEBOOKS[bits]
    if not elements:
        return 0.0

    values_KB = np.zeros((blocks, block), np.float32)
    values_KB.reshape(-1)[:elements] = values_N
    magnitudes_KB = np.abs(values_KB)
    is_negative_KB = np.signbit(values_KB)

    # Store each block's top, and remove it from the magnitudes.
    rows_K = np.arange(blocks)
    argmax_K = magnitudes_KB.view(np.int32).argmax(1)
    largest_K = magnitudes_KB[rows_K, argmax_K]
    top_bits_K = _to_scale_bits(largest_K)
    np.copyto(positions_K, np.where(top_bits_K == 0, 0, argmax_K), casting="unsafe")
    magnitudes_KB[rows_K, positions_K] = 0
    sign_bits_K = np.where(is_negative_KB[rows_K, positions_K] & (top_bits_K != 0), _SIGN_BIT, 0)
    np.copyto(tops_K, top_bits_K | sign_bits_K, casting="unsafe")

    # Fit a scale to the remaining values, of which a short last block has fewer.
    counts_K = np.full(blocks, block - 1, np.float32)
    counts_K[-1] = elements - (blocks - 1) * block - 1
    np.copyto(scales_K, np.minimum(_fit_scales(codebook, magnitudes_KB, counts_K), top_bits_K), casting="unsafe")

    # A code is the sign bit, plus 2 for each edge that the magnitude exceeds.
    scales_K1 = from_bfloat16(scales_K)[:, None]
    codes_KB = is_negative_KB.astype(np.uint8)
    for edge in codebook.edges:
        codes_KB += (magnitudes_KB > edge * scales_K1).astype(np.uint8) * np.uint8(2)
    codes_KB[scales_K == 0] = 0
    codes_KB[rows_K, positions_K] = 0
    _pack_codes(bits, codes_KB, packed)

    if lost_N is not None:
        decoded_KB = _decode_blocks(codebook, codes_KB, scales_K1, from_bfloat16(tops_K), positions_K)
        np.subtract(values_N, decoded_KB.reshape(-1)[:elements], lost_N)
    return float(largest_K.max())


def decode(
    bits: int,
    out_N: Vector,
    block: int,
    scales_K: ScaleBits,
    tops_K: ScaleBits,
    positions_K: Bytes,
    packed: Bytes,
    weight: float,
    is_adding: bool,
) -> None:
    """Write `weight` times the decoded values to `out_N`, or with `is_adding`, add them to it."""
    if not out_N.size:
        return

    codes_KB = unpack_codes(bits, packed, block)
    weighted_scales_K1 = (from_bfloat16(scales_K) * np.float32(weight))[:, None]
    weighted_tops_K = from_bfloat16(tops_K) * np.float32(weight)
    values_KB = _decode_blocks(CODEBOOKS[bits], codes_KB, weighted_scales_K1, weighted_tops_K, positions_K)

    values_N = values_KB.reshape(-1)[: out_N.size]
    if is_adding:
        np.add(out_N, values_N, out=out_N)
    else:
        np.copyto(out_N, values_N)


def _pack_codes(bits: int, codes_KB: Bytes, packed: Bytes) -> None:
    blocks, block = codes_KB.shape
    packed_KQ = packed.reshape(blocks, -1)
    packed_KQ[:, : block // 4] = ((codes_KB & 0b11).reshape(blocks, 4, -1) << _PAIR_SHIFTS).sum(1, np.uint8)
    if bits == 3:
        packed_KQ[:, block // 4 :] = ((codes_KB >> 2).reshape(blocks, 8, -1) << _BIT_SHIFTS).sum(1, np.uint8)


def unpack_codes(bits: int, packed: Bytes, block: int) -> Bytes:
    """Return the codes of whole blocks with one byte for each, in the shape (K, B)."""
    packed_K1Q = packed.reshape(-1, 1, block * bits // 8)
    codes_KB = ((packed_K1Q[:, :, : block // 4] >> _PAIR_SHIFTS) & np.uint8(0b11)).reshape(-1, block)
    if bits == 3:
        third_bits_KB = ((packed_K1Q[:, :, block // 4 :] >> _BIT_SHIFTS) & np.uint8(1)).reshape(-1, block)
        codes_KB |= third_bits_KB << np.uint8(2)
    return codes_KB


def _fit_scales(codebook: Codebook, magnitudes_KB: Vector, counts_K: Vector) -> npt.NDArray[np.uint32]:
    """Return the bits of each block's least-squares scale, given its magnitudes without the top and their number.

    With a guessed multiple m for each magnitude x, that scale is sum(m * x) / sum(m * m).
    """
    counts_K = np.maximum(counts_K, 1)
    sums_K = _sum_blocks(magnitudes_KB)
    means_K = sums_K / counts_K

    # Start with m = 1 everywhere, and correct both sums for the magnitudes above each guess.
    numerators_K = sums_K.copy()
    denominators_K = counts_K.copy()
    for guess, lower, upper in zip(codebook.guesses, codebook.multiples[:-1], codebook.multiples[1:], strict=True):
        is_above_KB = magnitudes_KB > (guess * means_K)[:, None]
        numerators_K += (upper - lower) * _sum_blocks(np.where(is_above_KB, magnitudes_KB, np.float32(0)))
        denominators_K += (upper * upper - lower * lower) * _sum_blocks(is_above_KB.astype(np.float32))

    bits_K = _to_scale_bits(np.divide(numerators_K, denominators_K, dtype=np.float32))
    return np.minimum(bits_K, codebook.max_scale_bits)


def _sum_blocks(values_KB: Vector) -> Vector:
    """Return the sum of each block, added in the order of the compiled loops: within lanes, and then by halves."""
    rows = values_KB.reshape(len(values_KB), -1, _LANES).transpose(1, 0, 2)
    sums_KL = rows[0].copy()
    for row_KL in rows[1:]:
        sums_KL += row_KL

    width = _LANES // 2
    while width:
        sums_KL = sums_KL[:, :width] + sums_KL[:, width : 2 * width]
        width //= 2
    return sums_KL[:, 0]


def _decode_blocks(
    codebook: Codebook, codes_KB: Bytes, scales_K1: Vector, tops_K: Vector, positions_K: Bytes
) -> Vector:
    values_KB = np.take_along_axis(codebook.multiples * scales_K1, (codes_KB >> 1).astype(np.intp), axis=1)
    np.negative(values_KB, out=values_KB, where=(codes_KB & 1).astype(bool))
    values_KB[np.arange(len(values_KB)), positions_K] = tops_K
    return values_KB


def _to_scale_bits(values_K: Vector) -> npt.NDArray[np.uint32]:
    """Round magnitudes to the bits of a bfloat16, with ties going up and subnormal results becoming zero."""
    bits_K = (values_K.view(np.uint32) + np.uint32(0x8000)) >> np.uint32(16)
    bits_K[bits_K < MIN_SCALE_BITS] = 0
    return bits_K


def from_bfloat16(bits_K: ScaleBits) -> Vector:
    """Return the float32 values of some bfloat16 bits."""
    return (bits_K.astype(np.uint32) << 16).view(np.float32)

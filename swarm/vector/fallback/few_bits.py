"""The functions of `few_bits` with numpy: for machines without a compiler, and as a reference in tests."""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from swarm.vector.grid import MIN_SCALE_BITS, ScaleBits, Vector

_LANES = 16
_PAIRS, _SINGLES = np.arange(0, 8, 2, dtype=np.uint8)[:, None], np.arange(8, dtype=np.uint8)[:, None]
"""Places in a byte of four codes of two bits, and of eight single bits."""

Bytes = npt.NDArray[np.uint8]


@dataclass(frozen=True)
class Sizes:
    """The magnitudes of a codec, in scales. The arrays are float32."""

    sizes: Vector
    guesses: Vector
    """In mean magnitudes: a value above counts as the next size in the first guess."""
    most_scale_bits: int
    """Of the largest scale: no decoded value is above `MAX_MAGNITUDE`."""

    @property
    def edges(self) -> Vector:
        """A value above an edge has the next size."""
        return (self.sizes[1:] + self.sizes[:-1]) / np.float32(2)


SIZES = {
    2: Sizes(np.array([1, 4], np.float32), np.array([1.2], np.float32), 0x7080),  # 2^100 / 4
    3: Sizes(np.array([1, 3, 6, 10], np.float32), np.array([0.6, 1.3, 2.3], np.float32), 0x6FCC),  # 2^100 / 10
}
"""By the bits of a code."""


def encode(
    bits: int,
    values_N: Vector,
    block: int,
    scales_K: ScaleBits,
    tops_K: ScaleBits,
    places_K: Bytes,
    packed: Bytes,
    lost_N: Vector | None,
) -> float:
    """Fills all arrays but `values_N`; `lost_N` gets the encoding error. Returns the largest magnitude, or NaN."""
    blocks, elements, sizes = scales_K.size, values_N.size, SIZES[bits]
    if not elements:
        return 0.0
    values_KB = np.zeros((blocks, block), np.float32)
    values_KB.reshape(-1)[:elements] = values_N
    magnitudes_KB = np.abs(values_KB)
    others_K = np.full(blocks, block - 1, np.float32)
    others_K[-1] = elements - (blocks - 1) * block - 1

    rows_K, top_places_K = np.arange(blocks), magnitudes_KB.view(np.int32).argmax(1)
    largest_K = magnitudes_KB[rows_K, top_places_K]
    top_bits_K = _to_scales(largest_K)
    np.copyto(places_K, np.where(top_bits_K == 0, 0, top_places_K), casting="unsafe")
    magnitudes_KB[rows_K, places_K] = 0
    is_negative_KB = np.signbit(values_KB)
    sign_bits_K = np.where(is_negative_KB[rows_K, places_K] & (top_bits_K != 0), 0x8000, 0)
    np.copyto(tops_K, top_bits_K | sign_bits_K, casting="unsafe")
    np.copyto(scales_K, np.minimum(_fitted(sizes, magnitudes_KB, others_K), top_bits_K), casting="unsafe")

    scales_K1 = from_bfloat16(scales_K)[:, None]
    codes_KB = is_negative_KB.astype(np.uint8)
    for edge in sizes.edges:
        codes_KB += (magnitudes_KB > edge * scales_K1).astype(np.uint8) * np.uint8(2)
    codes_KB[scales_K == 0] = 0
    codes_KB[rows_K, places_K] = 0
    packed_KQ = packed.reshape(blocks, -1)
    packed_KQ[:, : block // 4] = ((codes_KB & 3).reshape(blocks, 4, -1) << _PAIRS).sum(1, np.uint8)
    if bits == 3:
        packed_KQ[:, block // 4 :] = ((codes_KB >> 2).reshape(blocks, 8, -1) << _SINGLES).sum(1, np.uint8)
    if lost_N is not None:
        np.subtract(
            values_N,
            _values(sizes, codes_KB, scales_K1, from_bfloat16(tops_K), places_K).reshape(-1)[:elements],
            lost_N,
        )
    return float(largest_K.max())


def decode(
    bits: int,
    out_N: Vector,
    block: int,
    scales_K: ScaleBits,
    tops_K: ScaleBits,
    places_K: Bytes,
    packed: Bytes,
    weight: float,
    is_adding: bool,
) -> None:
    """Writes the decoded values times `weight` to `out_N`, or adds them there."""
    if not out_N.size:
        return
    factor = np.float32(weight)
    codes_KB = unpack_codes(bits, packed, block)
    values_KB = _values(
        SIZES[bits], codes_KB, (from_bfloat16(scales_K) * factor)[:, None], from_bfloat16(tops_K) * factor, places_K
    )
    values_N = values_KB.reshape(-1)[: out_N.size]
    if is_adding:
        np.add(out_N, values_N, out=out_N)
    else:
        np.copyto(out_N, values_N)


def unpack_codes(bits: int, packed: Bytes, block: int) -> Bytes:
    """The codes, shape (K, B)."""
    packed_K1Q = packed.reshape(-1, 1, block * bits // 8)
    codes_KB = ((packed_K1Q[:, :, : block // 4] >> _PAIRS) & np.uint8(3)).reshape(-1, block)
    if bits == 3:
        codes_KB |= ((packed_K1Q[:, :, block // 4 :] >> _SINGLES) & np.uint8(1)).reshape(-1, block) << np.uint8(2)
    return codes_KB


def _fitted(sizes: Sizes, magnitudes_KB: Vector, others_K: Vector) -> npt.NDArray[np.uint32]:
    """The bits of each block's scale, fitted to the magnitudes of all its values except the largest."""
    others_K = np.maximum(others_K, 1)
    sums_K = _sums(magnitudes_KB)
    means_K = sums_K / others_K
    along_K, squared_K = sums_K.copy(), others_K.copy()
    for guess, before, size in zip(sizes.guesses, sizes.sizes[:-1], sizes.sizes[1:], strict=True):
        is_above_KB = magnitudes_KB > (guess * means_K)[:, None]
        along_K += (size - before) * _sums(np.where(is_above_KB, magnitudes_KB, np.float32(0)))
        squared_K += (size * size - before * before) * _sums(is_above_KB.astype(np.float32))
    bits_K = _to_scales(np.divide(along_K, squared_K, dtype=np.float32))
    return np.minimum(bits_K, sizes.most_scale_bits)


def _sums(values_KB: Vector) -> Vector:
    """The sum of each block, lane by lane, in the order of the compiled loops."""
    lanes_KL = values_KB.reshape(len(values_KB), -1, _LANES).transpose(1, 0, 2)
    sums_KL = lanes_KL[0].copy()
    for next_KL in lanes_KL[1:]:
        sums_KL += next_KL
    width = _LANES // 2
    while width:
        sums_KL = sums_KL[:, :width] + sums_KL[:, width : 2 * width]
        width //= 2
    return sums_KL[:, 0]


def _values(sizes: Sizes, codes_KB: Bytes, scales_K1: Vector, tops_K: Vector, places_K: Bytes) -> Vector:
    values_KB = np.take_along_axis(sizes.sizes * scales_K1, (codes_KB >> 1).astype(np.intp), axis=1)
    np.negative(values_KB, out=values_KB, where=(codes_KB & 1).astype(bool))
    values_KB[np.arange(len(values_KB)), places_K] = tops_K
    return values_KB


def _to_scales(values_K: Vector) -> npt.NDArray[np.uint32]:
    bits_K = (values_K.view(np.uint32) + np.uint32(0x8000)) >> np.uint32(16)
    bits_K[bits_K < MIN_SCALE_BITS] = 0
    return bits_K


def from_bfloat16(bits_K: ScaleBits) -> Vector:
    return (bits_K.astype(np.uint32) << 16).view(np.float32)

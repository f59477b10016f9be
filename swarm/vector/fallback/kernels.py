"""The loops of blockwise quantisation in torch and numpy, for machines without a compiler and as a reference in tests.

The functions have the same names and arguments as those of `_kernels.c`, and work on tiles that fit into a cache. They
mix both libraries for speed. Torch reduces rows five times as fast as numpy, and broadcasts a scale over a block twice
as fast. Numpy has cheaper calls, and accepts the read-only bytes that torch refuses.

In the arguments, `block` is the number of elements that share a scale, `bits_K` holds the scales as the bits of
bfloat16, `limit` is the largest magnitude of a code, and `lost_N` receives the quantisation error.

Shapes: N values, K blocks, B elements of a block, n elements of a tile, R blocks of a tile, S keystreams.
"""

import math
from collections.abc import Iterator
from typing import Literal

import numpy as np
import numpy.typing as npt
import torch

from swarm.vector.fallback.few_bits import from_bfloat16
from swarm.vector.grid import MIN_SCALE_BITS, Codes, ScaleBits, StateVector, Vector

_Bytes = npt.NDArray[np.uint8]
_Uint16Vector = npt.NDArray[np.uint16]
_TILE_ELEMENTS = 262_144
"""The length of a default chunk. Smaller tiles fit a nearer cache, but their extra calls cost more than they gain."""
_ROUNDER = np.float32(1.5 * 2.0**23)
"""Adding this to a float32 below 2**22 in magnitude rounds it half to even, and leaves the integer in the low bits.
Subtracting it again gives that integer as a float, which is never a negative zero."""
# `encode_twice` and `round_and_mask` store errors in the format of `Int8Block(128)`.
_ERROR_BLOCK = 128
_ERROR_LIMIT = 127


def encode(values_N: Vector, block: int, limit: int, bits_K: ScaleBits, codes_N: Codes, lost_N: Vector | None) -> float:
    """Write the scales, the codes and optionally the error, and return the largest magnitude, or NaN if a value is.

    A block's scale is its largest magnitude divided by `limit`. A code is value / scale rounded half to even, or 0 if
    the scale is 0. The codes and errors are meaningless if any value is not finite.
    """
    largest = _find_scales(values_N, block, bits_K, limit)
    if math.isfinite(largest):
        _quantise(values_N, block, bits_K, codes_N, lost_N)
    return largest


def _find_scales(values_N: Vector, block: int, bits_K: ScaleBits, limit: int) -> float:
    """Write each block's scale to `bits_K`, and return the largest magnitude."""
    values = _as_tensor(values_N)
    whole_blocks, short_elements = divmod(values.numel(), block)
    absmax_K = np.empty(bits_K.size, np.float32)
    if whole_blocks:
        rows_KB = values[: whole_blocks * block].view(whole_blocks, block)
        np.maximum(rows_KB.amax(1).numpy(), -rows_KB.amin(1).numpy(), out=absmax_K[:whole_blocks])
    if short_elements:
        absmax_K[-1] = float(values[-short_elements:].abs().max())

    scales_K = absmax_K / np.float32(limit)
    rounded_K = ((scales_K.view(np.int32) + 0x8000) >> 16).astype(np.int16)  # rounds to bfloat16, with ties going up
    # The maximum of two zeros may be a negative zero. As a signed integer, that is below this limit too.
    rounded_K[rounded_K < MIN_SCALE_BITS] = 0
    np.copyto(bits_K, rounded_K.view(np.uint16))
    return float(absmax_K.max(initial=0.0))


def _quantise(values_N: Vector, block: int, bits_K: ScaleBits, codes_N: Codes, lost_N: Vector | None) -> None:
    """Write the codes for the given scales, and the error if `lost_N` is given."""
    values = _as_tensor(values_N)
    codes = torch.from_numpy(codes_N)
    scales_K = from_bfloat16(bits_K)
    scales_K1 = torch.from_numpy(scales_K).unsqueeze(1)
    # Dividing by infinity instead of by a scale of zero gives the codes 0.
    divisors_K = scales_K if bits_K.all() else np.where(bits_K == 0, np.float32(np.inf), scales_K)
    inverse_K1 = torch.from_numpy(np.float32(1) / divisors_K).unsqueeze(1)
    scratch_n = np.empty(min(values_N.size, _tile_elements(block)), np.float32)

    for tile, blocks in _tiles(values_N.size, block):
        rounded_n = scratch_n[: tile.stop - tile.start]
        rounded_RB = _as_blocks(rounded_n, block)
        values_RB = values[tile].view_as(rounded_RB)
        # Multiply and add separately, as the native kernel does. Voters must get the very bytes that an owner got.
        torch.mul(values_RB, inverse_K1[blocks], out=rounded_RB)
        np.add(rounded_n, _ROUNDER, out=rounded_n)
        codes[tile].view_as(rounded_RB).copy_(rounded_RB.view(torch.int32))  # keeps the lowest byte
        if lost_N is not None:
            np.subtract(rounded_n, _ROUNDER, out=rounded_n)
            lost_RB = torch.from_numpy(lost_N[tile]).view_as(rounded_RB)
            torch.addcmul(values_RB, rounded_RB, scales_K1[blocks], value=-1, out=lost_RB)


def encode_twice(
    values_N: Vector,
    block: int,
    limit: int,
    bits_K: ScaleBits,
    codes_N: Codes,
    factor: float,
    error_bits: ScaleBits,
    error_codes_N: Codes,
) -> float:
    """Like `encode`, but also encode `factor` times the error in int8. Return the largest magnitude of either."""
    error_N = np.zeros_like(values_N)
    largest = encode(values_N, block, limit, bits_K, codes_N, error_N)
    largest_error = encode(error_N * np.float32(factor), _ERROR_BLOCK, _ERROR_LIMIT, error_bits, error_codes_N, None)
    return max(largest, largest_error)


def check(
    codes_N: Codes, block: int, bits_K: ScaleBits, max_bits: int, limit: int
) -> Literal["", "scale", "code", "zero scale"]:
    """Return the first kind of content that no encoder writes, or "" if there is none.

    "scale" is a scale that is neither zero nor normal, or exceeds `max_bits`. "code" is a code below `-limit`, and
    "zero scale" is a code other than 0 in a block whose scale is zero.
    """
    is_zero_K = bits_K == 0
    is_in_range_K = (bits_K >= MIN_SCALE_BITS) & (bits_K <= max_bits)
    if not (is_zero_K | is_in_range_K).all():
        return "scale"
    if codes_N.size and codes_N.min() < -limit:
        return "code"
    if is_zero_K.any() and _any_nonzero_code(is_zero_K, codes_N, block):
        return "zero scale"
    return ""


def dequantise(codes_N: Codes, block: int, bits_K: ScaleBits, weight: float, out_N: Vector) -> None:
    """Write code * (scale * weight) to `out_N`."""
    scales_K1 = torch.from_numpy(from_bfloat16(bits_K) * np.float32(weight)).unsqueeze(1)
    for tile, blocks in _tiles(out_N.size, block):
        np.copyto(out_N[tile], codes_N[tile])
        _as_blocks(out_N[tile], block).mul_(scales_K1[blocks])


def accumulate(codes_N: Codes, block: int, bits_K: ScaleBits, weight: float, sum_N: Vector) -> float:
    """Add code * (scale * weight) to `sum_N`, and return the sum's `squared_norm`."""
    scales_K1 = torch.from_numpy(from_bfloat16(bits_K) * np.float32(weight)).unsqueeze(1)
    for tile, blocks in _tiles(sum_N.size, block):
        # Multiply and add separately, because torch's `addcmul` rounds once or twice, depending on the CPU.
        decoded_n = codes_N[tile].astype(np.float32)
        _as_blocks(decoded_n, block).mul_(scales_K1[blocks])
        np.add(sum_N[tile], decoded_n, out=sum_N[tile])
    return squared_norm(sum_N)


def squares(codes_N: Codes, block: int, bits_K: ScaleBits) -> float:
    """Return the sum of all (code * scale)**2 in float64. Its last bits may differ from the compiled result."""
    block_starts_K = np.arange(0, codes_N.size, block)
    sums_K = np.add.reduceat(np.square(codes_N, dtype=np.int16), block_starts_K, dtype=np.float64)
    return float(np.dot(sums_K, np.square(from_bfloat16(bits_K), dtype=np.float64)))


def inner_product(codes_N: Codes, block: int, bits_K: ScaleBits, values_N: Vector) -> float:
    """Return the sum of all code * scale * value in float32. The compiled version adds in a different order."""
    decoded_N = np.empty(codes_N.size, np.float32)
    dequantise(codes_N, block, bits_K, 1.0, decoded_N)
    with np.errstate(over="ignore", invalid="ignore"):
        return float(np.dot(decoded_N, values_N))


def squared_norm(values_N: Vector) -> float:
    """Return the sum of all value**2 in float32. The compiled version adds in a different order."""
    with np.errstate(over="ignore", invalid="ignore"):
        return float(np.dot(values_N, values_N))


def checksum(values_N: Vector) -> int:
    """Return the sum of the values' bit patterns as unsigned integers, modulo 2**32."""
    return int(np.add.reduce(values_N.view(np.uint32), dtype=np.uint32))


def checksum_of_halves(bits_N: StateVector) -> int:
    """Return the sum of the bit patterns of bfloat16 values, modulo 2**32."""
    return int(np.add.reduce(bits_N, dtype=np.uint32))


def round_randomly(
    values_N: Vector,
    block: int,
    steps_K: Vector,
    limit: int,
    noise_N: _Uint16Vector,
    codes_N: _Uint16Vector,
    lost_N: Vector,
) -> None:
    """Write the codes of finite values for a secure sum, and their error, as `swarm.vector.secure_codes` defines."""
    for tile, blocks in _tiles(values_N.size, block):
        steps_R1 = steps_K[blocks, None]
        shape_RB = (blocks.stop - blocks.start, -1)
        scaled_n = np.clip(values_N[tile].reshape(shape_RB) * (1 / steps_R1), -limit, limit).ravel()
        # The two terms that are added make the noise uniform in (0, 1), with a mean of exactly one half.
        rounded_n = np.floor(scaled_n + noise_N[tile] * np.float32(2.0**-16) + np.float32(2.0**-17))
        lost_N[tile] = values_N[tile] - (rounded_n.reshape(shape_RB) * steps_R1).ravel()
        codes_N[tile] = rounded_n + limit


def round_and_mask(
    values_N: Vector,
    block: int,
    steps_K: Vector,
    limit: int,
    streams_SN: _Bytes,
    added: int,
    part_N: _Bytes,
    error_bits: ScaleBits,
    error_codes_N: Codes,
) -> float:
    """Write masked codes of one byte, encode their error in int8, and return the error's largest magnitude.

    The first row of `streams_SN` is the rounding noise. The next `added` rows are added to the codes modulo 2**8, and
    the others are subtracted. The outputs are meaningless if any value is not finite.
    """
    error_N = np.empty_like(values_N)
    for tile, blocks in _tiles(values_N.size, block):
        steps_R1 = steps_K[blocks, None]
        values_RB = values_N[tile].reshape(blocks.stop - blocks.start, -1)
        # Values are rounded in fixed point, with 8 bits below the step, which the noise then carries up or not.
        with np.errstate(over="ignore", invalid="ignore"):
            scaled_RB = np.clip(values_RB * (256 / steps_R1), -256 * limit, 256 * limit)
            fixed_RB = np.rint(scaled_RB).astype(np.int32)
        signed_codes_RB = (fixed_RB + streams_SN[0, tile].reshape(fixed_RB.shape)) >> 8
        error_N[tile] = (values_RB - signed_codes_RB.astype(np.float32) * steps_R1).ravel()
        part_N[tile] = (signed_codes_RB + limit).ravel()

    for mask_N in streams_SN[1 : 1 + added]:
        np.add(part_N, mask_N, out=part_N)
    for mask_N in streams_SN[1 + added :]:
        np.subtract(part_N, mask_N, out=part_N)
    return encode(error_N, _ERROR_BLOCK, _ERROR_LIMIT, error_bits, error_codes_N, None)


def decode_sum(
    sums_N: npt.NDArray[np.unsignedinteger], block: int, steps_K: Vector, zero: float, out_N: Vector
) -> None:
    """Write (sum - zero) * step to `out_N`."""
    np.copyto(out_N, sums_N)
    out_N -= np.float32(zero)
    for tile, blocks in _tiles(out_N.size, block):
        out_RB = out_N[tile].reshape(blocks.stop - blocks.start, -1)
        out_RB *= steps_K[blocks, None]


def mean_squares_of_codes(
    codes_N: Codes, block: int, bits_K: ScaleBits, span: int, means: npt.NDArray[np.float64]
) -> None:
    """Write the `mean_squares` of every `span` decoded values. `span` must be a multiple of `block`."""
    values_N = np.empty(codes_N.size, np.float32)
    dequantise(codes_N, block, bits_K, 1.0, values_N)
    mean_squares(values_N, span, means)


def mean_squares(values_N: Vector, block: int, means_K: npt.NDArray[np.float64]) -> None:
    """Write the mean square of each block to `means_K`, with the same bits on every CPU."""
    for tile, blocks in _tiles(values_N.size, block):
        sums_RB = np.square(values_N[tile].reshape(blocks.stop - blocks.start, -1), dtype=np.float64)
        block_elements = sums_RB.shape[1]

        # Fold the second half onto the first until one column is left, which fixes the order of additions.
        width = block_elements
        while width > 1:
            half = width // 2
            sums_RB[:, :half] += sums_RB[:, half : 2 * half]
            if width % 2:
                sums_RB[:, 0] += sums_RB[:, width - 1]
            width = half
        means_K[blocks] = sums_RB[:, 0] / block_elements


def _any_nonzero_code(is_chosen_K: npt.NDArray[np.bool_], codes_N: Codes, block: int) -> bool:
    """Return whether any code in the chosen blocks is not zero."""
    whole_elements = codes_N.size - codes_N.size % block
    codes_KB = codes_N[:whole_elements].reshape(-1, block)
    if codes_KB[is_chosen_K[: len(codes_KB)]].any():
        return True
    is_short_block_chosen = whole_elements < codes_N.size and bool(is_chosen_K[-1])
    return is_short_block_chosen and bool(codes_N[whole_elements:].any())


def _as_tensor(values_N: Vector) -> torch.Tensor:
    return torch.from_numpy(values_N if values_N.flags.writeable else values_N.copy())  # torch refuses read-only memory


def _tile_elements(block: int) -> int:
    return max(1, _TILE_ELEMENTS // block) * block


def _tiles(elements: int, block: int) -> Iterator[tuple[slice, slice]]:
    """Yield tiles of whole blocks and then any short last block, each as a slice of values and a slice of blocks."""
    whole_elements = elements - elements % block
    for start in range(0, whole_elements, _tile_elements(block)):
        stop = min(start + _tile_elements(block), whole_elements)
        yield slice(start, stop), slice(start // block, stop // block)
    if whole_elements < elements:
        last_block = whole_elements // block
        yield slice(whole_elements, elements), slice(last_block, last_block + 1)


def _as_blocks(tile_n: Vector, block: int) -> torch.Tensor:
    """Return a view of a tile with one row per block. A short last block becomes a single shorter row."""
    rows = -(-tile_n.size // block)
    return torch.from_numpy(tile_n).view(rows, -1)

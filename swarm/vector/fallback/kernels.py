"""The functions of `kernels` with torch and numpy: for machines without a compiler, and as a reference in tests.

The functions work on tiles that fit into a cache. Torch reduces rows five times as fast as numpy, and broadcasts a
scale over a block twice as fast. Numpy has cheaper calls, and reads the read-only bytes that torch refuses.
"""

import math
from collections.abc import Iterator
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import torch

from swarm.vector.fallback.few_bits import from_bfloat16
from swarm.vector.grid import MIN_SCALE_BITS, Codes, ScaleBits, Vector

_Words = npt.NDArray[np.uint16]
_TILE_ELEMENTS = 262_144
"""As long as a default chunk. Smaller tiles fit a nearer cache, but their additional calls cost more than they gain."""
_ROUNDER = np.float32(1.5 * 2.0**23)
"""Adding this to a float32 below 2**22 in magnitude rounds the float half to even, with the integer in the low bits.
Subtracting it again leaves the integer as a float, and never a negative zero."""


def encode(values_N: Vector, block: int, limit: int, bits_K: ScaleBits, codes_N: Codes, lost_N: Vector | None) -> float:
    """Writes the scales, the codes, and the error to `lost_N`. Returns the largest magnitude, or NaN if any.

    A block's scale is its largest magnitude / limit. A code is value / scale rounded half to even, and 0 at scale
    0. Codes and errors mean nothing if a value is not finite.
    """
    largest = _find_scales(values_N, block, bits_K, limit)
    if math.isfinite(largest):
        _quantise(values_N, block, bits_K, codes_N, lost_N)
    return largest


def _find_scales(values_N: Vector, block: int, bits_K: ScaleBits, limit: int) -> float:
    values = _readable(values_N)
    blocks, short = divmod(values.numel(), block)
    absmax_K = np.empty(bits_K.size, np.float32)
    if blocks:
        rows_KB = values[: blocks * block].view(blocks, block)
        np.maximum(rows_KB.amax(1).numpy(), -rows_KB.amin(1).numpy(), out=absmax_K[:blocks])
    if short:
        absmax_K[-1] = float(values[-short:].abs().max())
    rounded_K = (((absmax_K / np.float32(limit)).view(np.int32) + 0x8000) >> 16).astype(np.int16)
    # The maximum of two zeros may be negative zero; as a signed integer it is below the limit too.
    rounded_K[rounded_K < MIN_SCALE_BITS] = 0
    np.copyto(bits_K, rounded_K.view(np.uint16))
    return float(absmax_K.max(initial=0.0))


def _quantise(values_N: Vector, block: int, bits_K: ScaleBits, codes_N: Codes, lost_N: Vector | None) -> None:
    values = _readable(values_N)
    codes = torch.from_numpy(codes_N)
    scales_K = from_bfloat16(bits_K)
    divisors_K = scales_K if bits_K.all() else np.where(bits_K == 0, np.float32(np.inf), scales_K)
    inverse_K1 = torch.from_numpy(np.float32(1) / divisors_K).unsqueeze(1)
    scales_K1 = torch.from_numpy(scales_K).unsqueeze(1)
    rounder_B = torch.full((block,), float(_ROUNDER))
    scratch_n = np.empty(min(values_N.size, _tile(block)), np.float32)
    for tile, blocks in _tiles(values_N.size, block):
        rounded_n = scratch_n[: tile.stop - tile.start]
        rows_RB = _rows(rounded_n, block)
        values_RB = values[tile].view_as(rows_RB)
        torch.addcmul(rounder_B[: rows_RB.shape[1]], values_RB, inverse_K1[blocks], out=rows_RB)
        codes[tile].view_as(rows_RB).copy_(rows_RB.view(torch.int32))  # keeps the lowest byte
        if lost_N is not None:
            np.subtract(rounded_n, _ROUNDER, out=rounded_n)
            lost_RB = torch.from_numpy(lost_N[tile]).view_as(rows_RB)
            torch.addcmul(values_RB, rows_RB, scales_K1[blocks], value=-1, out=lost_RB)


def encode_twice(
    values_N: Vector, block: int, limit: int, bits_K: ScaleBits, codes_N: Codes, factor: float, *lost: Any
) -> float:
    """As `encode`. It also encodes `factor` times the loss in int8 with blocks of 128, into `lost`: (bits, codes)."""
    largest = encode(values_N, block, limit, bits_K, codes_N, lost_N := np.zeros_like(values_N))
    return max(largest, encode(lost_N * np.float32(factor), 128, 127, lost[0], lost[1], None))


def check(
    codes_N: Codes, block: int, bits_K: ScaleBits, max_bits: int, limit: int
) -> Literal["", "scale", "code", "zero scale"]:
    """Names the first error that no encoder makes, or returns "".

    Errors are a scale that is neither zero nor normal, a scale above `max_bits`, a code below -limit, and a code
    other than 0 in a block of scale zero.
    """
    is_zero_K = bits_K == 0
    if not (is_zero_K | ((bits_K >= MIN_SCALE_BITS) & (bits_K <= max_bits))).all():
        return "scale"
    if codes_N.size and codes_N.min() < -limit:
        return "code"
    if is_zero_K.any() and _have_codes(is_zero_K, codes_N, block):
        return "zero scale"
    return ""


def dequantise(codes_N: Codes, block: int, bits_K: ScaleBits, weight: float, out_N: Vector) -> None:
    """Writes code * (scale * weight)."""
    scales_K1 = torch.from_numpy(from_bfloat16(bits_K) * np.float32(weight)).unsqueeze(1)
    for tile, blocks in _tiles(out_N.size, block):
        np.copyto(out_N[tile], codes_N[tile])
        _rows(out_N[tile], block).mul_(scales_K1[blocks])


def accumulate(codes_N: Codes, block: int, bits_K: ScaleBits, weight: float, sum_N: Vector) -> float:
    """Adds code * (scale * weight). Returns the `squared_norm` of the sum."""
    scales_K1 = torch.from_numpy(from_bfloat16(bits_K) * np.float32(weight)).unsqueeze(1)
    for tile, blocks in _tiles(sum_N.size, block):
        decoded_n = codes_N[tile].astype(np.float32)
        _rows(decoded_n, block).mul_(scales_K1[blocks])
        np.add(sum_N[tile], decoded_n, out=sum_N[tile])  # torch's addcmul rounds once or twice, depending on the CPU
    return squared_norm(sum_N)


def squares(codes_N: Codes, block: int, bits_K: ScaleBits) -> float:
    """The sum of all (code * scale)**2, in float64. The modules may differ in its last bits."""
    sums_K = np.add.reduceat(np.square(codes_N, dtype=np.int16), np.arange(0, codes_N.size, block), dtype=np.float64)
    return float(np.dot(sums_K, np.square(from_bfloat16(bits_K), dtype=np.float64)))


def squared_norm(values_N: Vector) -> float:
    """The sum of all value**2, in float32. The modules add in different orders."""
    with np.errstate(over="ignore", invalid="ignore"):
        return float(np.dot(values_N, values_N))


def checksum(values_N: Vector) -> int:
    """The sum of the values' bits as unsigned integers, modulo 2**32."""
    return int(np.add.reduce(values_N.view(np.uint32), dtype=np.uint32))


def round_randomly(
    values_N: Vector, block: int, steps_K: Vector, limit: int, noise_N: _Words, codes_N: _Words, lost_N: Vector
) -> None:
    """The codes of secure sums and their losses, as `swarm.vector.secure_codes` defines them. Values are finite."""
    for tile, blocks in _tiles(values_N.size, block):
        steps_R1, rows = steps_K[blocks, None], (blocks.stop - blocks.start, -1)
        scaled_n = np.clip(values_N[tile].reshape(rows) * (1 / steps_R1), -limit, limit).ravel()
        code_n = np.floor(scaled_n + noise_N[tile] * np.float32(2.0**-16) + np.float32(2.0**-17))
        lost_N[tile] = values_N[tile] - (code_n.reshape(rows) * steps_R1).ravel()
        codes_N[tile] = code_n + limit


def mean_squares(values_N: Vector, block: int, means_K: npt.NDArray[np.float64]) -> None:
    """The mean square of each block. Adding halves until one value is left gives the same bits on every CPU."""
    for tile, blocks in _tiles(values_N.size, block):
        rows_RB = sums_RB = np.square(values_N[tile].reshape(blocks.stop - blocks.start, -1), dtype=np.float64)
        while half := (width := sums_RB.shape[1]) // 2:
            sums_RB[:, :half] += sums_RB[:, half : 2 * half]
            if width % 2:
                sums_RB[:, 0] += sums_RB[:, -1]
            sums_RB = sums_RB[:, :half]
        means_K[blocks] = sums_RB[:, 0] / rows_RB.shape[1]


def _have_codes(is_chosen_K: npt.NDArray[np.bool_], codes_N: Codes, block: int) -> bool:
    """Whether any code of the chosen blocks is not zero."""
    whole = codes_N.size - codes_N.size % block
    codes_KB = codes_N[:whole].reshape(-1, block)
    is_short_chosen = whole < codes_N.size and bool(is_chosen_K[-1])
    return bool(codes_KB[is_chosen_K[: len(codes_KB)]].any() or (is_short_chosen and codes_N[whole:].any()))


def _readable(values_N: Vector) -> torch.Tensor:
    return torch.from_numpy(values_N if values_N.flags.writeable else values_N.copy())  # torch refuses read-only memory


def _tile(block: int) -> int:
    return max(1, _TILE_ELEMENTS // block) * block


def _tiles(elements: int, block: int) -> Iterator[tuple[slice, slice]]:
    """Tiles of whole blocks, then a short last block alone, each as a slice of values and a slice of blocks."""
    whole = elements - elements % block
    for start in range(0, whole, _tile(block)):
        stop = min(start + _tile(block), whole)
        yield slice(start, stop), slice(start // block, stop // block)
    if whole < elements:
        yield slice(whole, elements), slice(whole // block, whole // block + 1)


def _rows(tile_n: Vector, block: int) -> torch.Tensor:
    """The memory of a tile as blocks (R, B); a short last block is one shorter row."""
    return torch.from_numpy(tile_n).view(-(-tile_n.size // block), -1)

"""Turns a chunk of an update into a masked part of one byte per element, in a single pass over its values.

Rounding, adding each mask and quantising the error to int8 would each pass through memory. Here the keystreams are made
tile by tile, and one kernel does all three while they are still in the cache. The masks are those of `masks.mask`.

Rounding follows `swarm.vector.secure_codes`, but takes only one byte of secret noise per element. A value is first
rounded to the nearest 1/256 of a step, and the noise then rounds that without bias. The expected code is therefore
within 1/512 of a step of the exact value, and error feedback carries that difference like any other error.

Shape letters: N elements of the chunk, K blocks, S keystreams, n elements of a tile.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from swarm.vector.grid import MAX_MAGNITUDE, Vector, describe_unencodable
from swarm.vector.kernels import kernels
from swarm.vector.masks import Keystream
from swarm.vector.secure_codes import SecureCodes
from swarm.vector.stored import INT8_CODEC

Bytes = npt.NDArray[np.uint8]

_TILE_ELEMENTS = 2**18
"""Smaller tiles fit a nearer cache, but each call of the cipher or the kernel must win back the GIL."""


@dataclass(frozen=True, kw_only=True)
class PartKeys:
    """The keys of one peer's keystreams for one chunk (`masks.chunk_key`)."""

    index: int
    """The peer's index in the roster."""
    rounding: bytes
    """The key of the rounding noise, which is never revealed."""
    own: bytes
    """The key of the self-mask."""
    pairs: Mapping[int, bytes]
    """The key of each pairwise mask, by the other peer's index."""


def encode_masked(
    codes: SecureCodes, x_N: Vector, ranges_K: Vector, keys: PartKeys, error_out: Bytes | None = None
) -> Bytes:
    """Return a peer's masked part, and write the error from clipping and rounding to `error_out` in `INT8_CODEC`.

    Raises:
        ValueError: A value is not finite, or too large for its error to be stored.
    """
    # Of each pair, the peer with the lower index adds the mask and the other subtracts it, so that they cancel.
    added = [keys.own, *(key for other, key in keys.pairs.items() if other > keys.index)]
    subtracted = [key for other, key in keys.pairs.items() if other < keys.index]
    return _round_and_mask(codes, x_N, ranges_K, [keys.rounding, *added, *subtracted], len(added), error_out)


def rounding_error(codes: SecureCodes, x_N: Vector, ranges_K: Vector, rounding_key: bytes) -> Vector:
    """Return the exact error of `encode_masked` for this key of the rounding noise, before it is quantised to int8."""
    unmasked_N = _round_and_mask(codes, x_N, ranges_K, [rounding_key], 0, None)
    sent_N = codes.decode_sum(unmasked_N, ranges_K, 1, np.empty(x_N.size, np.float32))
    return np.subtract(x_N, sent_N, out=sent_N)


def _round_and_mask(
    codes: SecureCodes, x_N: Vector, ranges_K: Vector, keys: list[bytes], added: int, error_out: Bytes | None
) -> Bytes:
    """Run `kernels.round_and_mask` on each tile, with the keystreams of `keys` as its rows."""
    assert codes.dtype == np.uint8, codes
    block = codes.block_elements
    error_block = INT8_CODEC.block_elements
    steps_K = codes.steps(ranges_K)
    keystreams = [Keystream(key) for key in keys]

    part_N = np.empty(x_N.size, np.uint8)
    if error_out is None:
        error_out = np.empty(INT8_CODEC.encoded_bytes(x_N.size), np.uint8)
    # An int8 encoding holds its scales first, and then one byte for each value.
    scale_bytes = error_out.size - x_N.size
    error_bits = np.empty(scale_bytes // 2, np.uint16)
    error_codes_N = error_out[scale_bytes:].view(np.int8)

    tile_elements = math.lcm(_TILE_ELEMENTS, block)
    buffer = np.empty(len(keys) * min(tile_elements, x_N.size), np.uint8)
    for start in range(0, x_N.size, tile_elements):
        tile = slice(start, start + tile_elements)
        x_n = x_N[tile]
        streams_Sn = buffer[: len(keys) * x_n.size].reshape(len(keys), x_n.size)
        for keystream, row_n in zip(keystreams, streams_Sn, strict=True):
            keystream.read_into(row_n.data)

        tile_steps = steps_K[tile.start // block : tile.stop // block]
        tile_bits = error_bits[tile.start // error_block : tile.stop // error_block]
        largest_error = kernels.round_and_mask(
            x_n, block, tile_steps, codes.zero, streams_Sn, added, part_N[tile], tile_bits, error_codes_N[tile]
        )
        if not largest_error <= MAX_MAGNITUDE:  # NaN fails as well
            raise ValueError(describe_unencodable(x_N))

    error_out[:scale_bytes] = error_bits.astype("<u2", copy=False).view(np.uint8)
    return part_N

"""Rounds updates to small integers with public ranges, so that secure aggregation can add them exactly.

Each block has a clipping range C. With L steps on each side of zero and the step s = C / L, an element x becomes one of
2L + 1 codes. The second line decodes a sum with the weights w_i, whose total is W:

    code = floor(clip(x, -C, C) / s + u) + L        u is uniform in (0, 1), which makes the rounding unbiased
    sum of w_i x_i = (sum of w_i code_i - W L) s

The sum must not wrap around. A group of n peers adds codes modulo 2**8, so it takes L = 255 // 2n and weights of 1.
Without groups, codes are added modulo 2**16, with L = 2**(bits - 1) - 1.

All peers must use the same ranges, so these cannot depend on anyone's private update. A block's range is its root mean
square in the last round's mean update, times the charter's factor `kappa`. The charter also sets a floor for that root
mean square, and the range for the first round. Ranges are bfloat16, with the same bits on every CPU. The sender keeps
the error from clipping and rounding in its residual, and so adds it to a later update.

That alone would starve a block that only one of 16 members trains. Its mean is at most a sixteenth of its range, so the
range would halve in every round. `widen_ranges` therefore gives all blocks of a fragment a common floor, which follows
the size of the whole mean up to a limit from the charter.

Shape letters: N elements of a slice, K blocks, B elements of a block.
"""

import math
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from swarm.errors import ProtocolError
from swarm.vector.floats import Bfloat16Codec
from swarm.vector.grid import Quantised, Vector
from swarm.vector.kernels import kernels

Uint16Vector = npt.NDArray[np.uint16]
Codes = npt.NDArray[np.unsignedinteger[Any]]
"""Codes, masks or sums, which are integers modulo 2**8 or 2**16."""

UINT8 = np.dtype("u1")
UINT16 = np.dtype("<u2")
MAX_BYTE_STEPS = 127
"""The steps on each side of zero in a sum of one byte."""
_RANGE_CODEC = Bfloat16Codec()
_FLOOR_PER_MEMBER = 1 / 4
"""The common floor for each member, as a multiple of the ranges' root mean square, which is usually eight times the
mean's. So the floor covers twice the update even if each block is trained by only one member."""
_MAX_FLOOR_FACTOR = 4
"""With this floor, the rounding noise in the mean of 16 members has at most two thirds of the last mean's length, and
so dies down. From a factor of 6 on, it could sustain itself."""


@dataclass(frozen=True)
class SecureCodes:
    """The integer codes that a charter prescribes for secure sums."""

    bits: int
    block_elements: int
    group_peers: int = 0
    """The number of peers whose codes must add up to one byte, or 0 for sums of 16 bits."""
    given_steps: int = 0
    """L, if it is not an equal share of that byte."""
    members: int = 0
    """The number of the run's members, with which the floor of `widen_ranges` grows."""
    max_floor: float = 0.0
    """The limit on that floor."""

    @property
    def dtype(self) -> np.dtype[Any]:
        """The type of an element on the wire."""
        return UINT8 if self.group_peers else UINT16

    @property
    def zero(self) -> int:
        """The code of the value 0, which is L. It is also the number of steps from 0 to either end of the range."""
        if self.given_steps:
            return self.given_steps
        steps = 2 ** (self.bits - 1) - 1
        if self.group_peers:
            return min(steps, MAX_BYTE_STEPS // self.group_peers)
        return steps

    def with_steps(self, steps: int) -> SecureCodes:
        """Return these codes with another L."""
        return replace(self, given_steps=steps)

    @property
    def largest(self) -> int:
        """The bound on a code. It is the top code 2L in a group, and otherwise the largest number of `bits` bits."""
        return 2 * self.zero if self.group_peers else 2**self.bits - 1

    def fits(self, total_weight: int) -> bool:
        """Return whether every sum of codes whose weights add up to `total_weight` fits into an element."""
        return self.zero > 0 and total_weight * self.largest < 256**self.dtype.itemsize

    def blocks(self, elements: int) -> int:
        """Return the number of blocks, and so of ranges, for this many elements."""
        return -(-elements // self.block_elements)

    def steps(self, ranges_K: Vector) -> Vector:
        """Return the distance between two neighbouring codes in each block, which is s."""
        return ranges_K / np.float32(self.zero)

    def encode(self, x_N: Vector, ranges_K: Vector, noise_N: Uint16Vector, lost_N: Vector) -> Codes:
        """Return the codes of `x_N`, and write the error from clipping and rounding to `lost_N`.

        `noise_N` holds uniform 16-bit integers, which decide whether each value is rounded up or down. It must come
        from a secret generator.
        """
        assert x_N.shape == noise_N.shape == lost_N.shape, (x_N.shape, noise_N.shape, lost_N.shape)
        codes_N = np.empty(x_N.size, np.uint16)
        kernels.round_randomly(x_N, self.block_elements, self.steps(ranges_K), self.zero, noise_N, codes_N, lost_N)
        return codes_N.astype(self.dtype, copy=False)

    def ranges_of(self, ranges_K: Vector, bounds: slice) -> Vector:
        """Return the ranges of the blocks in one chunk, given the chunk's place in the vector."""
        first_block = bounds.start // self.block_elements
        return ranges_K[first_block : first_block + self.blocks(bounds.stop - bounds.start)]

    def is_sum(self, sum_N: Codes, total_weight: int) -> bool:
        """Return whether these values can be sums of codes. In 16 bits, wrong masks nearly always fail this test."""
        return sum_N.size == 0 or int(sum_N.max()) <= total_weight * self.largest

    def decode_sum(self, sum_N: Codes, ranges_K: Vector, total_weight: int, out_N: Vector) -> Vector:
        """Decode an unmasked sum of codes into the weighted sum of their values, and return it in `out_N`."""
        kernels.decode_sum(sum_N, self.block_elements, self.steps(ranges_K), total_weight * self.zero, out_N)
        return out_N

    def next_ranges(self, mean: Vector | Quantised, statistics: int = 0, *, kappa: float, floor_rms: float) -> Vector:
        """Return the ranges that follow from the committed mean of one chunk, with the same bits on every CPU.

        The first `statistics` elements are running statistics, such as batch norm's. A few of these may need to change
        a lot, and yet would hardly raise their block's root mean square. Their blocks therefore get a range of at least
        twice the largest of their values in this mean.

        A mean without statistics may still be quantised, if `takes_codes` allows it, which gives the same ranges.
        """
        # Only operations that IEEE 754 rounds correctly are used, in a fixed order: + * / and square roots.
        ranges_K = kappa * np.maximum(np.sqrt(self._mean_squares(mean)), floor_rms)

        if statistics:
            assert not isinstance(mean, Quantised)
            # Raise each block's range to twice the largest change of a statistic in it. `maximum.at` does so in place.
            changes = np.abs(mean[:statistics])
            block_of_each_change = np.arange(changes.size) // self.block_elements
            np.maximum.at(ranges_K, block_of_each_change, 2 * changes)

        packed = _RANGE_CODEC.encode(ranges_K.astype(np.float32))
        return _RANGE_CODEC.decode(packed, ranges_K.size)

    def widen_ranges(self, ranges_K: Vector, statistics: int = 0) -> Vector:
        """Raise the `next_ranges` of a whole fragment to their common floor, with the same bits on every CPU.

        The first `statistics` elements are running statistics, whose changes say nothing about the size of updates.
        """
        trained_K = ranges_K[self.blocks(statistics) :]
        if not trained_K.size:
            return ranges_K
        mean_square = np.empty(1, np.float64)
        kernels.mean_squares(trained_K, trained_K.size, mean_square)
        factor = min(_MAX_FLOOR_FACTOR, _FLOOR_PER_MEMBER * self.members)
        floor = min(self.max_floor, factor * math.sqrt(mean_square.item()))
        return unpack_ranges(pack_ranges(np.maximum(ranges_K, np.float32(floor))), ranges_K.size)

    def takes_codes(self, codec_block_elements: int) -> bool:
        """Return whether `next_ranges` can measure a mean that is quantised in blocks of this size."""
        return self.block_elements % codec_block_elements == 0

    def _mean_squares(self, mean: Vector | Quantised) -> npt.NDArray[np.float64]:
        if isinstance(mean, Quantised):
            codes_N, codec_block_elements, scale_bits = mean
            mean_squares_K = np.empty(self.blocks(codes_N.size), np.float64)
            kernels.mean_squares_of_codes(
                codes_N, codec_block_elements, scale_bits, self.block_elements, mean_squares_K
            )
        else:
            mean_squares_K = np.empty(self.blocks(mean.size), np.float64)
            kernels.mean_squares(mean, self.block_elements, mean_squares_K)
        return mean_squares_K


def pack_ranges(ranges_K: Vector) -> bytes:
    """Encode ranges as bfloat16."""
    return _RANGE_CODEC.encode(ranges_K)


def unpack_ranges(data: bytes, blocks: int) -> Vector:
    """Decode the ranges in another peer's bytes.

    Raises:
        ProtocolError: The number of ranges is wrong, or one of them is not positive and finite.
    """
    ranges_K = _RANGE_CODEC.decode(data, blocks)
    if not (ranges_K > 0).all():
        raise ProtocolError("a range of a secure sum that is not above zero")
    return ranges_K

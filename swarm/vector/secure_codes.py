"""Updates as small integers with public ranges, so that their sum modulo 2**16 is exact (secure aggregation).

An element x of a block with range C becomes one of 2L + 1 codes, L = 2**(bits - 1) - 1, one step being s = C / L:

    code = floor(clip(x, -C, C) / s + u) + L        u uniform in (0, 1): the code's mean is exact
    sum of w_i code_i  ->  (sum - W L) s            W the sum of the weights; exact while W (2**bits - 1) < 2**16

Ranges are public: a block's range is kappa times its root mean square in the last committed mean. The charter sets a
floor for that root mean square, and the initial range before the first mean. Ranges are bfloat16, with the same bits on
every CPU. The sender keeps the loss from clipping and rounding in its residual.

Shape letters: N elements of a slice, K blocks, B elements of a block.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from swarm.errors import ProtocolError
from swarm.vector.floats import Bfloat16Codec
from swarm.vector.grid import Vector
from swarm.vector.kernels import kernels

Uint16Vector = npt.NDArray[np.uint16]
"""Codes, noise, masks and sums: integers modulo 2**16."""

UINT16 = np.dtype("<u2")
"""An element on the wire."""
_RANGES = Bfloat16Codec()


@dataclass(frozen=True)
class SecureCodes:
    """The codes of one charter."""

    bits: int
    block_elements: int

    @property
    def zero(self) -> int:
        """L, the code of the value 0."""
        return 2 ** (self.bits - 1) - 1

    @property
    def largest(self) -> int:
        """The largest possible code."""
        return 2**self.bits - 1

    def fits(self, total_weight: int) -> bool:
        """Whether every sum of codes whose weights add up to `total_weight` fits into 16 bits."""
        return total_weight * self.largest < 2**16

    def blocks(self, elements: int) -> int:
        return -(-elements // self.block_elements)

    def encode(self, x_N: Vector, ranges_K: Vector, noise_N: Uint16Vector, lost_N: Vector) -> Uint16Vector:
        """The codes of `x_N`; writes the loss from clipping and rounding to `lost_N`, float32 [N].

        `noise_N`, uniform 16-bit integers, decides whether a value is rounded up or down. It must come from a secret
        generator.
        """
        assert x_N.shape == noise_N.shape == lost_N.shape, (x_N.shape, noise_N.shape, lost_N.shape)
        codes_N = np.empty(x_N.size, np.uint16)
        steps_K = ranges_K / np.float32(self.zero)
        kernels.round_randomly(x_N, self.block_elements, steps_K, self.zero, noise_N, codes_N, lost_N)
        return codes_N

    def is_sum(self, sum_N: Uint16Vector, total_weight: int) -> bool:
        """Whether these can be sums of codes. Masks that did not cancel nearly always fail this test."""
        return sum_N.size == 0 or int(sum_N.max()) <= total_weight * self.largest

    def decode_sum(self, sum_N: Uint16Vector, ranges_K: Vector, total_weight: int, out_N: Vector) -> Vector:
        """The weighted sum of the decoded values, float32 [N], written to `out_N`."""
        steps_K = ranges_K / np.float32(self.zero)
        np.copyto(out_N, sum_N)
        out_N -= np.float32(total_weight * self.zero)
        whole = sum_N.size // self.block_elements
        out_N[: whole * self.block_elements].reshape(whole, self.block_elements)[:] *= steps_K[:whole, None]
        out_N[whole * self.block_elements :] *= steps_K[whole:]
        return out_N

    def next_ranges(self, mean_N: Vector, statistics: int = 0, *, kappa: float, floor_rms: float) -> Vector:
        """The ranges that follow from a committed mean of one chunk, float32 [K]: the same bits on every CPU.

        The first `statistics` elements get room for twice their last move. A few of them may have far to go, and would
        hardly raise their block's root mean square.
        """
        squares_K = np.empty(self.blocks(mean_N.size), np.float64)
        kernels.mean_squares(mean_N, self.block_elements, squares_K)
        # Only operations that IEEE 754 rounds correctly are used, in a fixed order: + * / and square roots.
        ranges_K = kappa * np.maximum(np.sqrt(squares_K), floor_rms)
        moves = np.abs(mean_N[:statistics])
        np.maximum.at(ranges_K, np.arange(moves.size) // self.block_elements, 2 * moves)
        return _RANGES.decode(_RANGES.encode(ranges_K.astype(np.float32)), ranges_K.size)


def pack_ranges(ranges_K: Vector) -> bytes:
    """Ranges as bytes, two each."""
    return _RANGES.encode(ranges_K)


def unpack_ranges(data: bytes, blocks: int) -> Vector:
    """Ranges from another peer's bytes. Raises ProtocolError for a wrong number of ranges, or one not above zero."""
    ranges_K = _RANGES.decode(data, blocks)
    if not (ranges_K > 0).all():
        raise ProtocolError("a range of a secure sum that is not above zero")
    return ranges_K

"""The loops of the codecs `int2` and `int3`: compiled C if the build had a compiler, numpy if not. Both give the same
bits.

There are K blocks of `block` values; the last may be short. A block has its scale and its largest value, both as the
bits of a bfloat16, the place of that value, and the codes. Bit 0 of a code is the sign. The other bits number the
magnitude:

    int2    1 or 4 scales
    int3    1, 3, 6 or 10 scales

Byte i of a block's codes holds the lower two bits of the values i, i + B/4, i + B/2 and i + 3B/4. So each quarter of a
block is a contiguous run. With int3, B/8 more bytes hold the upper bits in the same way, by eighths.

The scale is the least-squares fit of those magnitudes to all values except the largest. For the fit, values above 1.2
times the mean magnitude count as four scales. With int3 they count as 3, 6 and 10 scales above 0.6, 1.3 and 2.3 times
the mean. With these guesses one fit is nearly as good as several.
"""

from typing import Protocol, cast

import numpy as np
import numpy.typing as npt

from swarm.vector.grid import ScaleBits, Vector

Bytes = npt.NDArray[np.uint8]


class FewBits(Protocol):
    """The functions of both modules, for codes of 2 or 3 bits.

    They accept any content, and raise ValueError for sizes that do not match.
    """

    def encode(
        self,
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
        ...

    def decode(
        self,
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
        ...


try:
    from swarm.vector import _few_bits as _found  # pyright: ignore[reportAttributeAccessIssue]
except ImportError:
    from swarm.vector.fallback import few_bits as _found

few_bits = cast(FewBits, _found)

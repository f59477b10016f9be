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

`fallback/few_bits.py` documents the functions. They accept any content, and raise ValueError for wrong sizes.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from swarm.vector.fallback import few_bits as _found
else:
    try:
        from swarm.vector import _few_bits as _found
    except ImportError:
        from swarm.vector.fallback import few_bits as _found

few_bits = _found

"""Selects the loops of the codecs `int2` and `int3`: compiled C if the build had a compiler, and numpy otherwise.

Both give the same bits. `fallback/few_bits.py` documents the functions, which accept any content and raise ValueError
for wrong sizes. `few_bit_codecs.py` is their caller.

The values are cut into K blocks of B elements, of which the last may be short. A block is stored as its scale and its
largest value, both in bfloat16, the position of that value, and one code per element. Bit 0 of a code is the sign, and
the other bits select the magnitude:

    int2    1 or 4 times the scale
    int3    1, 3, 6 or 10 times the scale

Byte i of a block's codes holds the lower two bits of the values i, i + B/4, i + B/2 and i + 3B/4, so that each quarter
of a block is a contiguous run. With int3, B/8 more bytes hold the third bits in the same way, by eighths.

The scale is the least-squares fit of those magnitudes to all values except the largest. To choose each value's
magnitude for the fit, int2 guesses 4 for values above 1.2 times the mean magnitude, and int3 guesses 3, 6 and 10 above
0.6, 1.3 and 2.3 times the mean. With these guesses, one fit is nearly as good as several iterations.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from swarm.vector.fallback import few_bits as _implementation
else:
    try:
        from swarm.vector import _few_bits as _implementation
    except ImportError:
        from swarm.vector.fallback import few_bits as _implementation

few_bits = _implementation

"""Converts between float32 and bfloat16 in numpy, and keeps a vector in a file as bfloat16.

A bfloat16 is the upper half of a float32. numpy has no such type, so arrays hold its bits as uint16. Storing a vector
in this form halves its size and its disk writes, at a relative rounding error of at most 2**-8.
"""

import os
import weakref
from pathlib import Path

import numpy as np
import numpy.typing as npt

from swarm.platform.files import read_into_at, write_all
from swarm.vector.chunk_store import slot_errors
from swarm.vector.grid import Vector

Bfloat16Bits = npt.NDArray[np.uint16]
"""The bits of bfloat16 values."""
_NAN_BITS = 0x7FC0
_ELEMENT_BYTES = 2


def to_bfloat16(values_n: Vector) -> Bfloat16Bits:
    """Round float32 values to the nearest bfloat16, with ties going to the even one, and return the bits."""
    bits_n = np.ascontiguousarray(values_n, np.float32).view(np.uint32)
    # Add 0x7FFF, plus 1 if the last bit that is kept is odd, and then drop the lower half.
    rounded_n = bits_n >> 16
    rounded_n &= 1
    rounded_n += 0x7FFF
    rounded_n += bits_n
    rounded_n >>= 16

    result_n = rounded_n.astype(np.uint16)
    result_n[np.isnan(values_n)] = _NAN_BITS  # the carry may have turned a NaN into a zero
    return result_n


def from_bfloat16(bits_n: Bfloat16Bits) -> Vector:
    """Return the exact float32 values of some bfloat16 bits, as a new array."""
    wide_n = bits_n.astype(np.uint32)
    wide_n <<= 16
    return wide_n.view(np.float32)


class Bfloat16FileVector:
    """A `Writable` vector that is stored in a file as bfloat16. Slices are copies, and disk errors raise StateError.

    Args:
        fd: A file that is long enough, and that several processes may share. The descriptor is duplicated.
        size: The number of elements, which begin at the start of the file.
        folder: The file's folder, for error messages.
    """

    is_on_disk = True

    def __init__(self, fd: int, size: int, folder: Path) -> None:
        self._fd = os.dup(fd)
        self.size = size
        self._folder = folder
        weakref.finalize(self, os.close, self._fd)

    def __getitem__(self, part: slice, /) -> Vector:
        start, stop, _ = part.indices(self.size)
        bits_n = np.zeros(max(0, stop - start), np.uint16)
        unfilled = bits_n.data.cast("B")
        offset = _ELEMENT_BYTES * start
        with slot_errors(self._folder):
            while unfilled:
                read_bytes = read_into_at(self._fd, unfilled, offset)
                if not read_bytes:
                    break
                unfilled = unfilled[read_bytes:]
                offset += read_bytes
        return from_bfloat16(bits_n)

    def __setitem__(self, part: slice, values_n: Vector, /) -> None:
        start, stop, _ = part.indices(self.size)
        bits_n = to_bfloat16(np.broadcast_to(values_n, max(0, stop - start)))
        with slot_errors(self._folder):
            write_all(self._fd, bits_n.data, _ELEMENT_BYTES * start)

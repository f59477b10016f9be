"""A float32 vector that lies in a file as bfloat16: half the writes, for a rounding error of at most 2**-8."""

import os
import weakref
from pathlib import Path

import numpy as np
import numpy.typing as npt

from swarm.vector.chunk_store import slot_errors, write_all
from swarm.vector.grid import Vector

Bfloat16Bits = npt.NDArray[np.uint16]
"""The bits of bfloat16 values."""
_NAN = 0x7FC0


def to_bfloat16(values_n: Vector) -> Bfloat16Bits:
    """Rounds to the nearest bfloat16, and halves to the even one."""
    bits_n = np.ascontiguousarray(values_n, np.float32).view(np.uint32)
    rounded_n = bits_n >> 16
    rounded_n &= 1
    rounded_n += 0x7FFF
    rounded_n += bits_n
    rounded_n >>= 16
    halves_n = rounded_n.astype(np.uint16)
    halves_n[np.isnan(values_n)] = _NAN  # the carry may have made it a zero
    return halves_n


def from_bfloat16(halves_n: Bfloat16Bits) -> Vector:
    bits_n = halves_n.astype(np.uint32)
    bits_n <<= 16
    return bits_n.view(np.float32)


class Bfloat16FileVector:
    """A `Writable` whose slices are copies. Several processes may open the same one. Errors are StateErrors."""

    is_on_disk = True

    def __init__(self, fd: int, size: int, folder: Path) -> None:
        """The vector lies at the beginning of a file that is long enough. `folder` is for messages."""
        self._fd, self.size, self._folder = os.dup(fd), size, folder
        weakref.finalize(self, os.close, self._fd)

    def __getitem__(self, part: slice, /) -> Vector:
        start, stop, _ = part.indices(self.size)
        halves_n = np.zeros(max(0, stop - start), np.uint16)
        left, offset = halves_n.data.cast("B"), 2 * start
        with slot_errors(self._folder):
            while left and (count := os.preadv(self._fd, [left], offset)):
                left, offset = left[count:], offset + count
        return from_bfloat16(halves_n)

    def __setitem__(self, part: slice, values_n: Vector, /) -> None:
        start, stop, _ = part.indices(self.size)
        halves_n = to_bfloat16(np.broadcast_to(values_n, max(0, stop - start)))
        with slot_errors(self._folder):
            write_all(self._fd, halves_n.data, 2 * start)

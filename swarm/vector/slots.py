"""Numbered slots of equal size, in private memory, in shared memory, or in a file.

Slots are mapped in segments, each twice as long as the one before. A slot that was never written takes no room. A file
is written with `pwrite`: through a mapping, a full disk would end the process with SIGBUS.
"""

import mmap
import os
import tempfile
import threading
import weakref
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from swarm.errors import StateError

Bytes = npt.NDArray[np.uint8]
_FIRST_SEGMENT = 16
"""Slots of the first segment."""
_ALIGNMENT = 64
"""Slots begin at cache lines, so that any type can be read from them."""


@dataclass(frozen=True)
class Backing:
    """The place of some slots."""

    fd: int = -1
    """Of shared memory or of a file. Its opener closes it; slots keep a copy."""
    folder: Path | None = None
    """The folder on the disk. Without `fd`, the slots get a nameless file in it, which ends with its process."""
    offset: int = 0
    """Where the first slot lies in `fd`; a multiple of `mmap.ALLOCATIONGRANULARITY`."""


PRIVATE = Backing()
"""This process's own memory."""


class Slots:
    """Several processes may open the same shared memory or file. All but the writer only read slots that it names."""

    def __init__(self, slot_bytes: int, backing: Backing = PRIVATE) -> None:
        """Raises StateError if the folder takes no file."""
        self.slot_bytes = slot_bytes
        self._stride = _rounded_up(slot_bytes, _ALIGNMENT)
        self._folder, self._offset = backing.folder, backing.offset
        self._segments: dict[int, tuple[mmap.mmap, Bytes]] = {}
        self._mapping = threading.Lock()
        self._fd = -1
        if backing.fd >= 0 or backing.folder is not None:
            with told(self._folder):
                self._fd = os.dup(backing.fd) if backing.fd >= 0 else nameless_file(backing.folder)
            weakref.finalize(self, os.close, self._fd)

    @property
    def is_on_disk(self) -> bool:
        return self._folder is not None

    def read(self, slot: int) -> Bytes:
        """A slot's bytes, without a copy. Write to them only through `writing`."""
        segment, start = self._find(slot)
        return self._segment(segment)[1][start : start + self.slot_bytes]

    @contextmanager
    def writing(self, slot: int, size_bytes: int) -> Generator[Bytes]:
        """Gives room for the first bytes of a slot, with arbitrary content. They are in the slot after the block.

        Raises:
            StateError: the disk refuses. The slot's content is arbitrary then.
        """
        assert size_bytes <= self.slot_bytes, (size_bytes, self.slot_bytes)
        if not self.is_on_disk:
            yield self.read(slot)[:size_bytes]
            return
        data = np.empty(size_bytes, np.uint8)
        yield data
        segment, start = self._find(slot)
        self._segment(segment)  # only the writer lengthens the file: a reader that did could cut it short
        with told(self._folder):
            write_all(self._fd, data.data, self._start_of(segment) + start)

    def discard(self, slot: int) -> None:
        """Returns a slot's room to the system, where the system can take it."""
        segment, start = self._find(slot)
        first, stop = _rounded_up(start, mmap.PAGESIZE), (start + self._stride) // mmap.PAGESIZE * mmap.PAGESIZE
        advice = getattr(mmap, "MADV_REMOVE" if self._fd >= 0 else "MADV_DONTNEED", None)
        if advice is not None and stop > first:
            with suppress(OSError):  # some file systems have no holes
                self._segment(segment)[0].madvise(advice, first, stop - first)

    def _find(self, slot: int) -> tuple[int, int]:
        """A slot's segment, and its first byte in there."""
        segment = (slot // _FIRST_SEGMENT + 1).bit_length() - 1
        return segment, (slot - _FIRST_SEGMENT * (2**segment - 1)) * self._stride

    def _size_of(self, segment: int) -> int:
        return _rounded_up(_FIRST_SEGMENT * 2**segment * self._stride, mmap.ALLOCATIONGRANULARITY)

    def _start_of(self, segment: int) -> int:
        return self._offset + sum(map(self._size_of, range(segment)))

    def _segment(self, segment: int) -> tuple[mmap.mmap, Bytes]:
        if (found := self._segments.get(segment)) is None:
            with self._mapping, told(self._folder):
                memory = self._map(self._start_of(segment), self._size_of(segment))
            found = self._segments.setdefault(segment, (memory, np.frombuffer(memory, np.uint8)))
        return found

    def _map(self, start: int, size_bytes: int) -> mmap.mmap:
        if self._fd < 0:
            return _private_pages(size_bytes)
        if os.fstat(self._fd).st_size < start + size_bytes:
            os.ftruncate(self._fd, start + size_bytes)
        return mmap.mmap(self._fd, size_bytes, offset=start)


@contextmanager
def told(folder: Path | None) -> Generator[None]:
    """Turns an error of a nameless file, or of memory, into a StateError."""
    try:
        yield
    except OSError as error:
        raise StateError(f"cannot write the model's chunks to {folder or 'memory'}: {error.strerror}") from error


def nameless_file(folder: Path | None) -> int:
    """The descriptor of an empty file for its owner only. No crash can leave the file behind. Raises OSError."""
    with tempfile.TemporaryFile(dir=folder) as file:
        return os.dup(file.fileno())


def write_all(fd: int, data: memoryview, offset: int) -> None:
    """Raises OSError."""
    left = data.cast("B")
    while left:
        written = os.pwrite(fd, left, offset)
        left, offset = left[written:], offset + written


def _private_pages(size_bytes: int) -> mmap.mmap:
    # Shared memory, which is Python's default, has no huge pages on most systems.
    memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with suppress(OSError):  # a kernel without huge pages
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def _rounded_up(size: int, unit: int) -> int:
    return -(-size // unit) * unit

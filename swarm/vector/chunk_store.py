"""Keeps the chunks of large vectors, in memory or in a file, with copy-on-write between their versions.

    old = store.zeros(chunks)
    new = old.pin()                         both name the same slots, and nothing is copied
    with new.writing(3, size) as data: ...  chunk 3 of `new` gets a slot of its own; `old` stays as it is
    old.release()                           slots that no other version names are free again

A version is a table from chunks to slots. A chunk that no other version has is written in place. Code that reads a
version while other tasks run takes its own `pin`. The arrays that `read` gives are good until that pin is released.

The store survives no crash, and need not: a restart takes a checkpoint and replays the rounds after it.

Free slots are reused, because the kernel would have to clear a fresh page first.
"""

import heapq
import mmap
import os
import tempfile
import threading
import weakref
from abc import ABC, abstractmethod
from array import array
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from swarm.errors import StateError
from swarm.vector.grid import Buffer

Bytes = npt.NDArray[np.uint8]
_FIRST_SEGMENT = 16
"""Slots of the first segment."""
_ALIGNMENT = 64
"""Slots begin at cache lines, so that any type can be read from them."""
_ZEROS = -1
"""In a table: a chunk that was never written."""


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
    """Numbered slots of equal size, in private memory, in shared memory, or in a file.

    Several processes may open the same shared memory or file. All but the writer only read slots that it names.

    Slots are mapped in segments, each twice as long as the one before. A slot that was never written takes no room. A
    file is written with `pwrite`: through a mapping, a full disk would end the process with SIGBUS.
    """

    def __init__(self, slot_bytes: int, backing: Backing = PRIVATE) -> None:
        """Raises StateError if the folder takes no file."""
        self.slot_bytes = slot_bytes
        self._stride = _rounded_up(slot_bytes, _ALIGNMENT)
        self._folder, self._offset = backing.folder, backing.offset
        self._segments: dict[int, tuple[mmap.mmap, Bytes]] = {}
        self._views: dict[int, Bytes] = {}
        self._mapping = threading.Lock()
        self._fd = -1
        if backing.fd >= 0 or backing.folder is not None:
            with slot_errors(self._folder):
                self._fd = os.dup(backing.fd) if backing.fd >= 0 else nameless_file(backing.folder)
            weakref.finalize(self, os.close, self._fd)

    @property
    def is_on_disk(self) -> bool:
        return self._folder is not None

    def read(self, slot: int) -> Bytes:
        """A slot's bytes, without a copy. Write to them only through `room`."""
        if (found := self._views.get(slot)) is None:
            segment, start = self._find(slot)
            found = self._views[slot] = self._segment(segment)[1][start : start + self.slot_bytes]
        return found

    def write_buffer(self, slot: int, size_bytes: int) -> Bytes:
        """Memory for the first bytes of a slot, with arbitrary content. They are in the slot after `flush`."""
        assert size_bytes <= self.slot_bytes, (size_bytes, self.slot_bytes)
        return self.read(slot)[:size_bytes] if self._folder is None else np.empty(size_bytes, np.uint8)

    def flush(self, slot: int, room: Bytes) -> None:
        """Raises StateError if the disk refuses. The slot's content is arbitrary then."""
        if self._folder is not None:
            segment, start = self._find(slot)
            self._segment(segment)  # only the writer lengthens the file: a reader that did could cut it short
            with slot_errors(self._folder):
                write_all(self._fd, room.data, self._start_of(segment) + start)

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
            with self._mapping, slot_errors(self._folder):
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
def slot_errors(folder: Path | None) -> Generator[None]:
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


class ChunkStore:
    """Slots for chunks of at most `slot_bytes`. Threads may share a store, and write different chunks of a version."""

    def __init__(self, slot_bytes: int, backing: Backing = PRIVATE) -> None:
        """Raises StateError if the folder takes no file."""
        self.slots = Slots(slot_bytes, backing)
        self._users: list[int] = []
        """For each slot, the number of versions that name it."""
        self._spare: list[int] = []
        """Free slots that still take room. They are used first: fresh pages cost more than the arithmetic on them."""
        self._empty: list[int] = []
        """A heap of the other free slots."""
        self._forgotten: deque[array[int]] = deque()
        """Tables of versions that ended without `release`. A finaliser may run anywhere, so it takes no lock."""
        self._lock = threading.Lock()
        self.zeros_n: Bytes = np.zeros(slot_bytes, np.uint8)
        self.zeros_n.flags.writeable = False

    def zeros(self, chunks: int) -> "Version":
        """A new version, which takes no room yet."""
        return Version(self, array("i", [_ZEROS]) * chunks)

    def copy(self, data: Buffer) -> memoryview:
        """A copy in a slot, for readers that cannot release a pin. The slot is free when the last view of it is gone.

        Raises:
            StateError: the disk refuses.
        """
        slot = self.slot_to_write(_ZEROS)
        held = self.slots.read(slot)[: len(data)]
        weakref.finalize(held, self.forget, array("i", [slot])).atexit = False
        room = self.slots.write_buffer(slot, len(data))
        room[:] = np.frombuffer(data, np.uint8)
        self.slots.flush(slot, room)
        return held.data

    def borrow(self, table: bytes) -> "Version":
        """Reads the version that another process has pinned in the same backing, and named by its `Version.table`."""
        return Version(self, array("i", table), is_borrowed=True)

    @property
    def used_slots(self) -> int:
        with self._lock:
            self._collect()
            return len(self._users) - len(self._spare) - len(self._empty)

    @property
    def spare_slots(self) -> int:
        return len(self._spare)

    def trim(self, spare_slots: int, at_most: int = 2**31) -> bool:
        """Returns the room of at most so many free slots to the system. True if more than `spare_slots` are left."""
        with self._lock:
            self._collect()
            for _ in range(min(at_most, len(self._spare) - spare_slots)):
                self.slots.discard(slot := self._spare.pop())
                heapq.heappush(self._empty, slot)
            return len(self._spare) > spare_slots

    # --- for versions -------------------------------------------------------------------------------------------------

    def share(self, table: "array[int]") -> None:
        with self._lock:
            for slot in table:
                if slot != _ZEROS:
                    self._users[slot] += 1

    def give_back(self, table: "array[int]") -> None:
        with self._lock:
            self._give_back(table)

    def forget(self, table: "array[int]") -> None:
        self._forgotten.append(table)

    def slot_to_write(self, slot: int) -> int:
        """The same slot if one version alone names it, and else a free one."""
        with self._lock:
            self._collect()
            if slot != _ZEROS and self._users[slot] == 1:
                return slot
            if self._spare or self._empty:
                slot = self._spare.pop() if self._spare else heapq.heappop(self._empty)
                self._users[slot] = 1
                return slot
            self._users.append(1)
            return len(self._users) - 1

    def _collect(self) -> None:
        while self._forgotten:
            self._give_back(self._forgotten.popleft())

    def _give_back(self, table: "array[int]") -> None:
        for slot in table:
            if slot != _ZEROS:
                self._users[slot] -= 1
                if not self._users[slot]:
                    self._spare.append(slot)


class Pinned(ABC):
    """Holds slots until it is released, as at the end of a `with` block."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    @abstractmethod
    def release(self) -> None: ...


class Version(Pinned):
    """The chunks of one vector, as bytes. Release it like a file: the garbage collector does so only late."""

    def __init__(self, store: ChunkStore, table: "array[int]", *, is_borrowed: bool = False) -> None:
        self.store = store
        self._table: array[int] | None = table
        self._end = None if is_borrowed else weakref.finalize(self, store.forget, table)
        if self._end is not None:
            self._end.atexit = False

    @property
    def table(self) -> bytes:
        """For `ChunkStore.borrow` in another process."""
        return self._slots.tobytes()

    @property
    def is_released(self) -> bool:
        return self._table is None

    def is_written(self, chunk: int) -> bool:
        return self._slots[chunk] != _ZEROS

    def read(self, chunk: int) -> Bytes:
        """The chunk's whole slot, without a copy. Never write to it."""
        slot = self._slots[chunk]
        return self.store.zeros_n if slot == _ZEROS else self.store.slots.read(slot)

    @contextmanager
    def writing(self, chunk: int, size_bytes: int, dtype: npt.DTypeLike = np.uint8) -> Generator[npt.NDArray[Any]]:
        """Gives room for a chunk's new bytes, with arbitrary content. That may be the very array that `read` gave.

        Raises:
            StateError: the disk refuses. After any error the chunk is zeros, and other versions stay as they are.
        """
        assert self._end is not None, "a borrowed version is only read"
        table = self._slots
        slot = self.store.slot_to_write(before := table[chunk])
        table[chunk] = slot
        try:
            room = self.store.slots.write_buffer(slot, size_bytes)
            yield room.view(dtype)
            self.store.slots.flush(slot, room)
        except BaseException:
            self.clear(chunk)  # the slot may hold any earlier chunk
            raise
        finally:
            if slot != before:  # only now: the caller may read the old chunk while it writes the new one
                self.store.give_back(array("i", [before]))

    def clear(self, chunk: int) -> None:
        """Makes a chunk zeros, which take no room."""
        table = self._slots
        before, table[chunk] = table[chunk], _ZEROS
        self.store.give_back(array("i", [before]))

    def take(self, chunk: int, other: "Version") -> None:
        """Gives a chunk the content that it has in another version of the same store. Nothing is copied."""
        assert other.store is self.store and self._end is not None
        self.store.share(array("i", [slot := other._slots[chunk]]))
        self.clear(chunk)
        self._slots[chunk] = slot

    def pin(self) -> "Version":
        """Another version with the same content. Writes to either one leave the other as it is."""
        table = self._slots[:]
        if self._end is not None:
            self.store.share(table)
        return Version(self.store, table, is_borrowed=self._end is None)

    def release(self) -> None:
        """Ends this version. A second call does nothing."""
        table, self._table = self._table, None
        if table is not None and self._end is not None:
            self._end.detach()
            self.store.give_back(table)

    @property
    def _slots(self) -> "array[int]":
        assert self._table is not None, "this version was released"
        return self._table

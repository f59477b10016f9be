"""Stores the chunks of large vectors in memory or in a file, and shares them between versions by copy-on-write.

    old = store.zeros(chunks)
    new = old.pin()                         both refer to the same slots, and nothing is copied
    with new.writing(3, size) as data: ...  chunk 3 of `new` gets a slot of its own, and `old` is unchanged
    old.release()                           slots that no other version refers to become free

A *chunk* is a slice of a vector, and a *slot* is a buffer that holds one. A `Version` is one vector's table from chunks
to slots, and the store counts the references to each slot. Ownership follows from that count:

- A slot with several references is never written. A slot with only one is overwritten in place.
- `read` returns a view of a slot, not a copy. It is valid until its version is released or that chunk is written, and
  may afterwards show any other chunk's data, without an error.
- Code that reads a version while other tasks may write or release it must therefore hold its own `pin`.
- Whoever creates or pins a version releases it. Otherwise its slots stay in use until it is garbage-collected.

Free slots are reused, because the kernel would have to clear a fresh page first. The store does not survive a crash,
and need not, because a restart loads a checkpoint and replays the rounds after it.
"""

import heapq
import mmap
import os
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
from swarm.platform.files import nameless_file, resize_file, write_all
from swarm.platform.memory import MEMORY_NAME, drop_private_pages, drop_shared_pages, map_private_pages
from swarm.vector.grid import Buffer

Bytes = npt.NDArray[np.uint8]
_FIRST_SEGMENT_SLOTS = 16
_ALIGNMENT = 64
"""Slots begin at cache lines, so that any type can be read from them."""
_ZEROS = -1
"""The entry in a version's table for a chunk of zeros, which has no slot."""


@dataclass(frozen=True)
class Backing:
    """Where a store keeps its slots: in private memory by default, or else in shared memory or a file."""

    fd: int = -1
    """A descriptor of shared memory or of a file, or -1. The slots duplicate it, so its opener must still close it."""
    folder: Path | None = None
    """The folder, if the slots are on a disk. Without `fd`, they get a nameless temporary file there."""
    offset: int = 0
    """The position of the first slot in `fd`, which must be a multiple of `mmap.ALLOCATIONGRANULARITY`."""


PRIVATE = Backing()
"""This process's own memory."""


class Slots:
    """An unbounded array of equally large buffers in a `Backing`.

    Slots are mapped in segments, each twice as long as the one before, so that growing never moves a slot. One that was
    never written takes no space. Several processes may open the same shared memory or file, but only one writes, and
    the others read only the slots that it tells them about.

    Raises:
        StateError: No file can be created in the backing's folder.
    """

    def __init__(self, slot_bytes: int, backing: Backing = PRIVATE) -> None:
        self.slot_bytes = slot_bytes
        self._stride = _round_up(slot_bytes, _ALIGNMENT)
        self._folder = backing.folder
        self._offset = backing.offset
        self._segments: dict[int, tuple[mmap.mmap, Bytes]] = {}
        self._views: dict[int, Bytes] = {}
        self._mapping_lock = threading.Lock()

        self._fd = -1
        if backing.fd >= 0 or backing.folder is not None:
            with slot_errors(self._folder):
                self._fd = os.dup(backing.fd) if backing.fd >= 0 else nameless_file(backing.folder)
            weakref.finalize(self, os.close, self._fd)

    @property
    def is_on_disk(self) -> bool:
        """Whether the slots are in a file on a disk, instead of in memory."""
        return self._folder is not None

    def read(self, slot: int) -> Bytes:
        """Return a view of a slot's bytes. To change them, use `write_buffer` and `flush`."""
        view = self._views.get(slot)
        if view is None:
            segment, start = self._locate(slot)
            _, segment_bytes = self._segment(segment)
            view = segment_bytes[start : start + self.slot_bytes]
            self._views[slot] = view
        return view

    def write_buffer(self, slot: int, size_bytes: int) -> Bytes:
        """Return a buffer with arbitrary content for the first bytes of a slot, to be filled and passed to `flush`."""
        assert size_bytes <= self.slot_bytes, (size_bytes, self.slot_bytes)
        if self._folder is None:
            return self.read(slot)[:size_bytes]
        # A file is never written through its mapping, because a full disk would then kill the process with SIGBUS.
        return np.empty(size_bytes, np.uint8)

    def flush(self, slot: int, buffer: Bytes) -> None:
        """Make a filled `write_buffer` the slot's content.

        Raises:
            StateError: The disk refuses, which leaves the slot with arbitrary content.
        """
        if self._folder is None:
            return
        segment, start = self._locate(slot)
        # Mapping the segment extends the file. The writer must do that, because a reader could race and truncate it.
        self._segment(segment)
        with slot_errors(self._folder):
            write_all(self._fd, buffer.data, self._segment_offset(segment) + start)

    def discard(self, slot: int) -> None:
        """Return the whole pages of a slot to the operating system, where it supports that."""
        segment, start = self._locate(slot)
        pages_start = _round_up(start, mmap.PAGESIZE)
        pages_stop = (start + self._stride) // mmap.PAGESIZE * mmap.PAGESIZE
        drop_pages = drop_shared_pages if self._fd >= 0 else drop_private_pages
        if pages_stop > pages_start:
            with suppress(OSError):  # some file systems do not support holes
                mapping, _ = self._segment(segment)
                drop_pages(mapping, pages_start, pages_stop - pages_start)

    def _locate(self, slot: int) -> tuple[int, int]:
        """Return a slot's segment, and the offset of its first byte in that segment."""
        # Segments 0, 1, 2, ... have 16, 32, 64, ... slots, so segment s begins with slot 16 * (2**s - 1).
        segment = (slot // _FIRST_SEGMENT_SLOTS + 1).bit_length() - 1
        slots_before = _FIRST_SEGMENT_SLOTS * (2**segment - 1)
        return segment, (slot - slots_before) * self._stride

    def _segment_bytes(self, segment: int) -> int:
        return _round_up(_FIRST_SEGMENT_SLOTS * 2**segment * self._stride, mmap.ALLOCATIONGRANULARITY)

    def _segment_offset(self, segment: int) -> int:
        return self._offset + sum(map(self._segment_bytes, range(segment)))

    def _segment(self, segment: int) -> tuple[mmap.mmap, Bytes]:
        """Return a segment's mapping and an array over it, mapping it on first use."""
        if segment in self._segments:
            return self._segments[segment]
        with self._mapping_lock, slot_errors(self._folder):
            mapping = self._map(self._segment_offset(segment), self._segment_bytes(segment))
        # If two threads have mapped the segment, both use the mapping that was stored first.
        return self._segments.setdefault(segment, (mapping, np.frombuffer(mapping, np.uint8)))

    def _map(self, start: int, size_bytes: int) -> mmap.mmap:
        if self._fd < 0:
            return map_private_pages(size_bytes)
        if os.fstat(self._fd).st_size < start + size_bytes:
            resize_file(self._fd, start + size_bytes)
        return mmap.mmap(self._fd, size_bytes, offset=start)


@contextmanager
def slot_errors(folder: Path | None) -> Generator[None]:
    """Convert an OSError into a StateError that names the folder of a nameless file, or memory if it is None."""
    try:
        yield
    except OSError as error:
        raise StateError(f"cannot write the model's chunks to {folder or MEMORY_NAME}: {error.strerror}") from error


def _round_up(size: int, unit: int) -> int:
    return -(-size // unit) * unit


class ChunkStore:
    """Allocates slots for chunks of at most `slot_bytes`, and counts the references to them.

    Threads may share a store, and may write different chunks of one version at the same time.

    Raises:
        StateError: No file can be created in the backing's folder.
    """

    def __init__(self, slot_bytes: int, backing: Backing = PRIVATE) -> None:
        self.slots = Slots(slot_bytes, backing)
        self._references: list[int] = []
        """For each slot, the number of versions that refer to it."""
        self._spare: list[int] = []
        """Free slots that still have their pages. They are used first, since fresh pages cost more than arithmetic."""
        self._empty: list[int] = []
        """A heap of the free slots whose pages have been returned to the operating system."""
        self._forgotten: deque[array[int]] = deque()
        """The tables of versions that were garbage-collected without `release`, until their references are dropped."""
        self._lock = threading.Lock()
        self.zeros_n: Bytes = np.zeros(slot_bytes, np.uint8)
        """What every version returns for a chunk of zeros."""
        self.zeros_n.flags.writeable = False

    def zeros(self, chunks: int) -> Version:
        """Create a version whose chunks are all zeros, which take no space."""
        return Version(self, array("i", [_ZEROS]) * chunks)

    def copy(self, data: Buffer) -> memoryview:
        """Copy bytes into a slot that stays reserved until the last view of the result is gone.

        This suits readers that cannot release a pin, such as a transport that is still sending the bytes.

        Raises:
            StateError: The disk refuses.
        """
        slot = self.slot_to_write(_ZEROS)
        view = self.slots.read(slot)[: len(data)]
        finaliser = weakref.finalize(view, self.forget, array("i", [slot]))
        finaliser.atexit = False

        buffer = self.slots.write_buffer(slot, len(data))
        buffer[:] = np.frombuffer(data, np.uint8)
        self.slots.flush(slot, buffer)
        return view.data

    def borrow(self, table: bytes) -> Version:
        """Open another process's version in the same backing for reading, given its `Version.table`.

        The borrowed version holds no references, so it is valid only while the other process keeps its own.
        """
        return Version(self, array("i", table), is_borrowed=True)

    @property
    def used_slots(self) -> int:
        """The number of slots that something refers to."""
        with self._lock:
            self._collect_forgotten()
            return len(self._references) - len(self._spare) - len(self._empty)

    @property
    def spare_slots(self) -> int:
        """The number of free slots that still take up space."""
        return len(self._spare)

    def trim(self, spare_slots: int, at_most: int = 2**31) -> bool:
        """Return the pages of free slots to the operating system, until only `spare_slots` still have theirs.

        One call handles no more than `at_most` slots, and returns whether there is more to do.
        """
        with self._lock:
            self._collect_forgotten()
            for _ in range(min(at_most, len(self._spare) - spare_slots)):
                slot = self._spare.pop()
                self.slots.discard(slot)
                heapq.heappush(self._empty, slot)
            return len(self._spare) > spare_slots

    # --- reference counting, for `Version` ----------------------------------------------------------------------------

    def add_references(self, table: array[int]) -> None:
        """Count one more reference to each slot in a table."""
        with self._lock:
            for slot in table:
                if slot != _ZEROS:
                    self._references[slot] += 1

    def drop_references(self, table: array[int]) -> None:
        """Count one reference less to each slot in a table, and free the slots that have none left."""
        with self._lock:
            self._drop_references(table)

    def forget(self, table: array[int]) -> None:
        """Drop a table's references later. A finaliser may interrupt code that holds the lock, so this takes none."""
        self._forgotten.append(table)

    def slot_to_write(self, slot: int) -> int:
        """Return `slot` if it has only one reference, and otherwise allocate a slot with one reference."""
        with self._lock:
            self._collect_forgotten()
            if slot != _ZEROS and self._references[slot] == 1:
                return slot

            if self._spare:
                free_slot = self._spare.pop()
            elif self._empty:
                free_slot = heapq.heappop(self._empty)
            else:
                free_slot = len(self._references)
                self._references.append(0)
            self._references[free_slot] = 1
            return free_slot

    def _collect_forgotten(self) -> None:
        while self._forgotten:
            self._drop_references(self._forgotten.popleft())

    def _drop_references(self, table: array[int]) -> None:
        for slot in table:
            if slot != _ZEROS:
                self._references[slot] -= 1
                if not self._references[slot]:
                    self._spare.append(slot)


class Pinned(ABC):
    """An object that holds slots until it is released, which a `with` block does at its end."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    @abstractmethod
    def release(self) -> None:
        """Give up this object's slots, which invalidates all views of them."""


class Version(Pinned):
    """The chunks of one vector, as bytes. Release it as you would close a file, instead of relying on the collector."""

    def __init__(self, store: ChunkStore, table: array[int], *, is_borrowed: bool = False) -> None:
        self.store = store
        self._table: array[int] | None = table
        self._finaliser = None if is_borrowed else weakref.finalize(self, store.forget, table)
        """Frees the slots if nobody calls `release`. None for a borrowed version, which holds no references."""
        if self._finaliser is not None:
            self._finaliser.atexit = False

    @property
    def table(self) -> bytes:
        """The slot of each chunk, with which another process can `ChunkStore.borrow` this version."""
        return self._slots.tobytes()

    @property
    def is_released(self) -> bool:
        """Whether `release` has been called."""
        return self._table is None

    def is_written(self, chunk: int) -> bool:
        """Return whether a chunk has a slot, instead of being implicit zeros."""
        return self._slots[chunk] != _ZEROS

    def read(self, chunk: int) -> Bytes:
        """Return a view of a chunk's whole slot. Never write to it, because other versions may share it."""
        slot = self._slots[chunk]
        return self.store.zeros_n if slot == _ZEROS else self.store.slots.read(slot)

    @contextmanager
    def writing(self, chunk: int, size_bytes: int, dtype: npt.DTypeLike = np.uint8) -> Generator[npt.NDArray[Any]]:
        """Provide a buffer that the `with` block must fill completely, and which then becomes a chunk's content.

        The buffer begins with arbitrary content. If no other version shares the chunk, it may be the very memory that
        `read` returned. After any error the chunk is zeros, and other versions are unaffected.

        Raises:
            StateError: The disk refuses.
        """
        assert self._finaliser is not None, "a borrowed version is only read"
        table = self._slots
        old_slot = table[chunk]
        slot = self.store.slot_to_write(old_slot)
        table[chunk] = slot
        try:
            buffer = self.store.slots.write_buffer(slot, size_bytes)
            yield buffer.view(dtype)
            self.store.slots.flush(slot, buffer)
        except BaseException:
            self.clear(chunk)  # the slot may still hold data of any earlier chunk
            raise
        finally:
            # The old slot is kept until now, because the caller may read the old chunk while it writes the new one.
            if slot != old_slot:
                self.store.drop_references(array("i", [old_slot]))

    def clear(self, chunk: int) -> None:
        """Set a chunk to zeros, which frees its slot unless another version shares it."""
        table = self._slots
        old_slot = table[chunk]
        table[chunk] = _ZEROS
        self.store.drop_references(array("i", [old_slot]))

    def take(self, chunk: int, other: Version) -> None:
        """Give a chunk the content that it has in another version of the same store, by sharing that slot."""
        assert other.store is self.store and self._finaliser is not None
        slot = other._slots[chunk]
        self.store.add_references(array("i", [slot]))
        self.clear(chunk)
        self._slots[chunk] = slot

    def pin(self) -> Version:
        """Return a snapshot that the caller must release. Writes to either version leave the other unchanged.

        The snapshot of a borrowed version is only borrowed as well.
        """
        table = self._slots[:]
        is_borrowed = self._finaliser is None
        if not is_borrowed:
            self.store.add_references(table)
        return Version(self.store, table, is_borrowed=is_borrowed)

    def release(self) -> None:
        """Drop this version's references to its slots. A second call does nothing."""
        table = self._table
        self._table = None
        if table is not None and self._finaliser is not None:
            self._finaliser.detach()
            self.store.drop_references(table)

    @property
    def _slots(self) -> array[int]:
        assert self._table is not None, "this version was released"
        return self._table

"""Maps the vectors that a trainer and its node share: the chunk store of bases, and the update.

Both processes inherit two file descriptors before anybody knows the run: one for shared memory, and one for a nameless
file in the state folder. Once the node has the charter, it decides where each vector is stored (`Placement`), and
writes that layout to the first page of the memory:

    memory      layout page | update, unless it is in the file | bases, unless they are in the file
    file        update, as bfloat16, if it is stored here      | bases, if they are stored here
"""

import errno
import mmap
import struct
from pathlib import Path
from typing import Self

import numpy as np

from swarm.platform.files import read_at, reserve_space, resize_file, write_all
from swarm.storage.placement import IN_MEMORY, Placement
from swarm.vector.bfloat16 import Bfloat16FileVector
from swarm.vector.chunk_store import Backing, ChunkStore, slot_errors
from swarm.vector.grid import Fragments, Grid, Writable
from swarm.vector.stored import StoredVector, slot_bytes

_LAYOUT = struct.Struct("<QQQ??")
"""The elements of the model, of a chunk and of the update, and whether the bases and the update are in the file."""
_PAGE_BYTES = mmap.ALLOCATIONGRANULARITY
_STATE_FOLDER = Path("the state folder")
"""Stands for the folder in a trainer's error messages, because its sandbox hides the real name."""


class SharedVectors:
    """The shared vectors as one process sees them. `update_F` is as long as the longest fragment."""

    def __init__(self, fd: int, file_fd: int = -1, folder: Path = _STATE_FOLDER) -> None:
        """Open the vectors that the node has laid out, which it does before it sends its first message."""
        layout = _LAYOUT.unpack(read_at(fd, _LAYOUT.size, 0))
        elements, chunk_elements, update_elements, are_bases_in_file, is_update_in_file = layout
        self.grid = Grid(elements, chunk_elements)
        memory_bytes, file_bytes = _update_bytes(update_elements, is_in_file=is_update_in_file)

        self.update_F: Writable
        if is_update_in_file:
            self.update_F = Bfloat16FileVector(file_fd, update_elements, folder)
        else:
            mapping = mmap.mmap(fd, memory_bytes, offset=_PAGE_BYTES)
            self.update_F = np.frombuffer(mapping, np.float32, update_elements)

        if are_bases_in_file:
            backing = Backing(file_fd, folder, file_bytes)
        else:
            backing = Backing(fd, None, _PAGE_BYTES + memory_bytes)
        self.bases = ChunkStore(slot_bytes(self.grid), backing)

    @classmethod
    def lay_out(
        cls,
        fd: int,
        fragments: Fragments,
        placement: Placement = IN_MEMORY,
        file_fd: int = -1,
        folder: Path = _STATE_FOLDER,
    ) -> Self:
        """Write the layout and open the vectors, on the node's side.

        Raises:
            StateError: The memory or the disk has no space for the update.
        """
        grid = fragments.whole
        update_elements = fragments.grid(0).elements
        are_bases_in_file = placement.state == "files"
        is_update_in_file = placement.update == "files"
        memory_bytes, file_bytes = _update_bytes(update_elements, is_in_file=is_update_in_file)

        layout = _LAYOUT.pack(grid.elements, grid.chunk_elements, update_elements, are_bases_in_file, is_update_in_file)
        with slot_errors(None):
            resize_file(fd, _PAGE_BYTES + memory_bytes)
            write_all(fd, memoryview(layout), 0)
        if are_bases_in_file or is_update_in_file:
            with slot_errors(folder):
                _reserve_space(file_fd, file_bytes)
        return cls(fd, file_fd, folder)

    def base(self, table: bytes) -> StoredVector:
        """Return the base that a message from the node names. `table` says where each of its chunks is in the store."""
        return StoredVector(self.grid, self.bases.borrow(table))


def _reserve_space(file_fd: int, size_bytes: int) -> None:
    """Reserve disk space now, so that a full disk does not stop a trainer that has just finished its update."""
    if file_fd < 0:
        raise OSError(errno.EACCES, "no file could be made there")
    resize_file(file_fd, size_bytes)
    try:
        if size_bytes:
            reserve_space(file_fd, size_bytes)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):  # ZFS reserves nothing
            raise


def _update_bytes(elements: int, *, is_in_file: bool) -> tuple[int, int]:
    """Return the space that the update takes in the memory and in the file, rounded up to whole pages."""
    element_bytes = 2 if is_in_file else 4  # bfloat16 or float32
    pages = (element_bytes * elements + _PAGE_BYTES - 1) // _PAGE_BYTES
    size_bytes = pages * _PAGE_BYTES
    return (0, size_bytes) if is_in_file else (size_bytes, 0)

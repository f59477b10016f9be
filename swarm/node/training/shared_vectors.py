"""The vectors that a trainer and its node both open: the chunk store of bases, and the update.

They inherit two descriptors before anybody knows the run: shared memory, and a nameless file in the state folder. The
node then lays the vectors out, and writes the layout to the first page of the memory. Each of the two has the update
first, if it lies there, and then the bases.
"""

import errno
import mmap
import os
import struct
from pathlib import Path
from typing import Self

import numpy as np

from swarm.storage.placement import IN_MEMORY, Placement
from swarm.vector.bfloat16 import Bfloat16FileVector
from swarm.vector.chunk_store import Backing, ChunkStore, slot_errors, write_all
from swarm.vector.grid import Fragments, Grid, Writable
from swarm.vector.stored import StoredVector, slot_bytes

_LAYOUT = struct.Struct("<QQQ??")
"""Elements of the model, of a chunk and of the update; whether bases and update lie in the file."""
_PAGE_BYTES = mmap.ALLOCATIONGRANULARITY
_STATE_FOLDER = Path("the state folder")
"""For the messages of a trainer, whose sandbox hides the folder's name."""


class SharedVectors:
    """`bases` holds vectors of `grid`. `update_F` is as long as the longest fragment."""

    def __init__(self, fd: int, file_fd: int = -1, folder: Path = _STATE_FOLDER) -> None:
        """Opens what the node has laid out. It does so before its first message."""
        elements, chunk, updated, are_bases_filed, is_update_filed = _LAYOUT.unpack(os.pread(fd, _LAYOUT.size, 0))
        self.grid = Grid(elements, chunk)
        in_memory, in_file = _update_bytes(updated, is_filed=is_update_filed)
        self.update_F: Writable
        if is_update_filed:
            self.update_F = Bfloat16FileVector(file_fd, updated, folder)
        else:
            self.update_F = np.frombuffer(mmap.mmap(fd, in_memory, offset=_PAGE_BYTES), np.float32, updated)
        backing = Backing(file_fd, folder, in_file) if are_bases_filed else Backing(fd, None, _PAGE_BYTES + in_memory)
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
        """The node's side. Raises StateError if the disk has no room for the update."""
        grid, updated = fragments.whole, fragments.grid(0).elements
        are_bases_filed, is_update_filed = placement.state == "files", placement.update == "files"
        in_memory, in_file = _update_bytes(updated, is_filed=is_update_filed)
        layout = _LAYOUT.pack(grid.elements, grid.chunk_elements, updated, are_bases_filed, is_update_filed)
        with slot_errors(None):
            os.ftruncate(fd, _PAGE_BYTES + in_memory)
            write_all(fd, memoryview(layout), 0)
        if are_bases_filed or is_update_filed:
            with slot_errors(folder):
                # Takes the room now, so that a full disk does not stop a trainer with its finished update.
                if file_fd < 0:
                    raise OSError(errno.EACCES, "no file could be made there")
                os.ftruncate(file_fd, in_file)
                try:
                    if in_file and hasattr(os, "posix_fallocate"):
                        os.posix_fallocate(file_fd, 0, in_file)
                except OSError as error:
                    if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP):  # ZFS reserves nothing
                        raise
        return cls(fd, file_fd, folder)

    def base(self, table: bytes) -> StoredVector:
        """The base that a message of the node names."""
        return StoredVector(self.grid, self.bases.borrow(table))


def _update_bytes(elements: int, *, is_filed: bool) -> tuple[int, int]:
    """The update's whole pages in the memory, and in the file."""
    size_bytes = -(-(2 if is_filed else 4) * elements // _PAGE_BYTES) * _PAGE_BYTES
    return (0, size_bytes) if is_filed else (size_bytes, 0)

"""Stores the Merkle tree over a ledger's entries in a file, so that a proof needs no pass over the ledger.

The node (level, index) is the hash over 2**level leaves, and is *complete* once all of them exist (`merkle.py`). The
file lists the nodes in the order in which they are completed. For the leaves a, b, c and d, that is:

    a  b  ab  c  d  cd  abcd
"""

import os
from pathlib import Path
from typing import BinaryIO

from swarm.sovereignty.merkle import HASH_BYTES

_FLUSH_BYTES = 64 * 1024


def stored_nodes(size: int) -> int:
    """Return the number of complete nodes, including leaves, in a tree of `size` entries."""
    # The leaves form one perfect tree for each set bit of `size`, and a perfect tree of k leaves has 2k - 1 nodes. For
    # example, 6 leaves form trees of 4 and 2, with 7 + 3 = 10 nodes.
    return 2 * size - size.bit_count()


def node_position(level: int, index: int) -> int:
    """Return the number of nodes that precede a node in the tree file. Leaves are at level 0."""
    # A node is stored after the last leaf under it, and after the lower nodes which that leaf completes.
    last_leaf = ((index + 1) << level) - 1
    return stored_nodes(last_leaf) + level


class TreeFile:
    """The complete nodes of a Merkle tree on disk, 32 bytes each, so that a proof costs O(log n) reads and no memory.

    Each leaf is followed by the nodes that it completes, so new nodes are always appended. The file is only a cache,
    which nobody but its writer trusts. It is rebuilt from the ledger if it is missing, belongs to another ledger, or is
    too short because a crash lost unflushed nodes. Methods that use the file raise `OSError` if the disk fails.
    """

    def __init__(self, path: Path) -> None:
        path.touch()
        self._file: BinaryIO = path.open("rb+", buffering=0)
        self._flushed_nodes = self._file.seek(0, os.SEEK_END) // HASH_BYTES
        self._unflushed = bytearray()

    @property
    def size(self) -> int:
        """The number of ledger entries whose nodes are all present."""
        nodes = self._flushed_nodes + len(self._unflushed) // HASH_BYTES
        size = nodes // 2
        while stored_nodes(size + 1) <= nodes:
            size += 1
        return size

    def cut(self, size: int) -> None:
        """Truncate the file to the nodes that the first `size` entries complete."""
        self.flush()
        self._flushed_nodes = stored_nodes(size)
        self._file.truncate(self._flushed_nodes * HASH_BYTES)
        self._file.seek(self._flushed_nodes * HASH_BYTES)

    def add(self, nodes: list[bytes]) -> None:
        """Append the nodes that one leaf completes."""
        self._unflushed += b"".join(nodes)
        if len(self._unflushed) >= _FLUSH_BYTES:
            self.flush()

    def node(self, level: int, index: int) -> bytes:
        """Return the hash of a complete node."""
        position = node_position(level, index)
        if position >= self._flushed_nodes:
            start = (position - self._flushed_nodes) * HASH_BYTES
            return bytes(self._unflushed[start : start + HASH_BYTES])
        self._file.seek(position * HASH_BYTES)
        return self._file.read(HASH_BYTES)

    def flush(self) -> None:
        """Hand the new nodes to the operating system."""
        while self._unflushed:
            self._file.seek(self._flushed_nodes * HASH_BYTES)
            # Rounding down means that a node which was written only in part is written again in full.
            written_nodes = self._file.write(self._unflushed) // HASH_BYTES
            del self._unflushed[: written_nodes * HASH_BYTES]
            self._flushed_nodes += written_nodes

    def close(self) -> None:
        self._file.close()

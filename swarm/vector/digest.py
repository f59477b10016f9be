"""Hashes chunks with BLAKE3, and a run's whole state with a Merkle tree in the shape of RFC 9162.

The state consists of the Shared Base followed by the outer optimizer's vectors. Each chunk of each vector has one
*leaf*, which holds the chunk's digest, position and length, so that equal bytes in another position give another root.
A peer that has the leaves can verify every chunk on its own, whoever sent it.

Shapes: N elements of a vector, V vectors of the outer optimizer.
"""

import asyncio
import struct
from collections.abc import Sequence
from functools import partial

import numpy as np
from blake3 import blake3

from swarm.vector.grid import BFLOAT16, Grid, Readable, StateVector
from swarm.vector.kernels import kernels
from swarm.vector.threads import map_chunks

DIGEST_BYTES = 32
LEAF_BYTES = 56
"""The size of a leaf: the vector, chunk and length as little-endian uint64, followed by the chunk's digest."""

_LEAF_HEADER = struct.Struct("<QQQ")
# Leaves and inner nodes are hashed under different prefixes, so that a node can never pass for a leaf.
_LEAF_TAG = b"\x00"
_NODE_TAG = b"\x01"
_SUBTREE_LEAVES = 4096
"""The leaves that are hashed between two pauses, in about 10 ms. It must be a power of two, where the tree splits."""

Buffer = bytes | bytearray | memoryview


def chunk_digest(data: Buffer) -> bytes:
    """Return the 32-byte BLAKE3 digest of some bytes."""
    return blake3(data).digest()


def merkle_root(leaves: Sequence[bytes]) -> bytes:
    """Return the 32-byte root over leaves of any length (RFC 9162, section 2.1.1, with BLAKE3)."""
    if not leaves:
        return chunk_digest(b"")
    return _combine_nodes([chunk_digest(_LEAF_TAG + leaf) for leaf in leaves])


async def merkle_root_async(leaves: Sequence[bytes]) -> bytes:
    """Return the `merkle_root`, letting other tasks run between subtrees."""
    subtree_roots = [merkle_root(leaves[:_SUBTREE_LEAVES])]
    for start in range(_SUBTREE_LEAVES, len(leaves), _SUBTREE_LEAVES):
        await asyncio.sleep(0)
        subtree_roots.append(merkle_root(leaves[start : start + _SUBTREE_LEAVES]))
    return _combine_nodes(subtree_roots)


def _combine_nodes(level: list[bytes]) -> bytes:
    """Return the root above one level of the tree."""
    # Pairing neighbours and promoting an odd last node gives RFC 9162's tree, which splits at powers of two.
    while len(level) > 1:
        pairs = zip(level[::2], level[1::2], strict=False)
        parents = [chunk_digest(_NODE_TAG + left + right) for left, right in pairs]
        level = parents + level[2 * len(parents) :]
    return level[0]


def state_leaf(vector: int, chunk: int, data: Buffer) -> bytes:
    """Return the leaf for a chunk's little-endian bytes. `vector` numbers the state's vectors, with the base as 0."""
    return _LEAF_HEADER.pack(vector, chunk, memoryview(data).nbytes) + chunk_digest(data)


def compute_leaf(grid: Grid, vector: int, vector_N: Readable, chunk: int) -> bytes:
    """Read one chunk of the state's vector with the number `vector`, and return its leaf."""
    return state_leaf(vector, chunk, chunk_bytes(vector_N[grid.bounds(chunk)]))


def state_leaves(grid: Grid, base_N: Readable, state_VN: Sequence[Readable]) -> tuple[bytes, ...]:
    """Return all leaves of a state. That of a given vector and chunk is at `vector * grid.chunks + chunk`."""
    vectors = (base_N, *state_VN)
    for vector_N in vectors:
        assert vector_N.size == grid.elements, (vector_N.size, grid.elements)

    leaves: list[bytes] = []
    for vector, vector_N in enumerate(vectors):
        leaves += [compute_leaf(grid, vector, vector_N, chunk) for chunk in range(grid.chunks)]
    return tuple(leaves)


async def state_leaves_async(grid: Grid, vectors: Sequence[Readable]) -> tuple[bytes, ...]:
    """Return the `state_leaves` of the base and the optimizer's vectors, without blocking the event loop."""
    leaves: list[bytes] = []
    for vector, vector_N in enumerate(vectors):
        leaves += await map_chunks(grid, partial(compute_leaf, grid, vector, vector_N), range(grid.chunks), vector_N)
    return tuple(leaves)


def state_digest(grid: Grid, base_N: Readable, state_VN: Sequence[Readable]) -> bytes:
    """Return the 32-byte digest of a base together with the outer optimizer's state."""
    return merkle_root(state_leaves(grid, base_N, state_VN))


def checksum(values_N: StateVector) -> int:
    """Return the sum of the values' bit patterns modulo 2**32, as an outer step does for the vectors that it writes."""
    if values_N.dtype == BFLOAT16:
        return kernels.checksum_of_halves(values_N)
    return kernels.checksum(values_N)


def chunk_bytes(values_N: StateVector) -> memoryview:
    """Return some values as little-endian bytes, which needs no copy on a little-endian machine."""
    return np.ascontiguousarray(values_N, values_N.dtype.newbyteorder("<")).view(np.uint8).data

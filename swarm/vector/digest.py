"""Digests of chunks and of the whole state: BLAKE3, and a Merkle tree in the shape of RFC 9162.

The state is the Shared Base followed by the outer optimiser's vectors. One leaf stands for one chunk of one vector. A
leaf also contains the chunk's place and length, so equal bytes at another place give another root. With the leaves a
peer can check every chunk by itself, from any sender.
"""

import asyncio
import struct
from collections.abc import Sequence
from functools import partial

import numpy as np
from blake3 import blake3

from swarm.vector.grid import BFLOAT16, Grid, Readable, StateVector
from swarm.vector.kernels import kernels
from swarm.vector.turns import map_chunks

DIGEST_BYTES = 32
LEAF_BYTES = 56
"""Size of a state leaf: vector, chunk and length as little-endian uint64, then the chunk's digest."""

_LEAF_HEAD = struct.Struct("<QQQ")
_LEAF_TAG = b"\x00"
_NODE_TAG = b"\x01"
_SUBTREE_LEAVES = 4096
"""A power of two, since the tree splits at those. Hashing so many takes about ten milliseconds."""

Buffer = bytes | bytearray | memoryview


def chunk_digest(data: Buffer) -> bytes:
    """The 32-byte BLAKE3 digest of some bytes."""
    return blake3(data).digest()


def merkle_root(leaves: Sequence[bytes]) -> bytes:
    """The root over leaves of any length (RFC 9162, section 2.1.1, with BLAKE3); 32 bytes.

    Leaves and inner nodes are hashed under different prefixes, so a node never passes as a leaf.
    """
    if not leaves:
        return chunk_digest(b"")
    return _root_over([chunk_digest(_LEAF_TAG + leaf) for leaf in leaves])


async def merkle_root_async(leaves: Sequence[bytes]) -> bytes:
    """As `merkle_root`, but lets other tasks run between subtrees."""
    roots = [merkle_root(leaves[:_SUBTREE_LEAVES])]
    for start in range(_SUBTREE_LEAVES, len(leaves), _SUBTREE_LEAVES):
        await asyncio.sleep(0)
        roots.append(merkle_root(leaves[start : start + _SUBTREE_LEAVES]))
    return _root_over(roots)


def _root_over(level: list[bytes]) -> bytes:
    # Pairing neighbours and lifting an odd last node gives RFC 9162's tree, which splits at powers of two.
    while len(level) > 1:
        pairs = [chunk_digest(_NODE_TAG + a + b) for a, b in zip(level[::2], level[1::2], strict=False)]
        level = pairs + level[2 * len(pairs) :]
    return level[0]


def state_leaf(vector: int, chunk: int, data: Buffer) -> bytes:
    """The leaf of one chunk; `data` is its little-endian bytes, `vector` 0 is the base."""
    return _LEAF_HEAD.pack(vector, chunk, memoryview(data).nbytes) + chunk_digest(data)


def compute_leaf(grid: Grid, vector: int, vector_N: Readable, chunk: int) -> bytes:
    """The leaf of one chunk of a vector of the state."""
    return state_leaf(vector, chunk, chunk_bytes(vector_N[grid.bounds(chunk)]))


def state_leaves(grid: Grid, base_N: Readable, state_VN: Sequence[Readable]) -> tuple[bytes, ...]:
    """Every leaf of the state: (vector, chunk) is at `vector * grid.chunks + chunk`, the base is vector 0."""
    vectors = (base_N, *state_VN)
    for vector_N in vectors:
        assert vector_N.size == grid.elements, (vector_N.size, grid.elements)
    return tuple(
        compute_leaf(grid, vector, vector_N, chunk)
        for vector, vector_N in enumerate(vectors)
        for chunk in range(grid.chunks)
    )


async def state_leaves_async(grid: Grid, vectors: Sequence[Readable]) -> tuple[bytes, ...]:
    """As `state_leaves` for (base, *state), while other tasks run."""
    leaves: list[bytes] = []
    for vector, vector_N in enumerate(vectors):
        leaves += await map_chunks(grid, partial(compute_leaf, grid, vector, vector_N), range(grid.chunks), vector_N)
    return tuple(leaves)


def state_digest(grid: Grid, base_N: Readable, state_VN: Sequence[Readable]) -> bytes:
    """The 32-byte digest of base and outer-optimiser state, each of shape (grid.elements,)."""
    return merkle_root(state_leaves(grid, base_N, state_VN))


def checksum(values_N: StateVector) -> int:
    """The sum of the values' bits, modulo 2**32. An outer step returns those of the vectors that it has written."""
    return int(values_N.sum(dtype=np.uint32)) if values_N.dtype == BFLOAT16 else kernels.checksum(values_N)


def chunk_bytes(values_N: StateVector) -> memoryview:
    """A slice as little-endian bytes, without a copy on little-endian machines."""
    return np.ascontiguousarray(values_N, values_N.dtype.newbyteorder("<")).view(np.uint8).data

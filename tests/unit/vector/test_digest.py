"""The digest by which peers agree on a state: the Shared Base and the outer optimizer's vectors.

It is a Merkle root in the shape of RFC 9162, with one leaf for each chunk of each vector.
"""

import asyncio
import struct
from collections.abc import Sequence

import numpy as np
import pytest
from blake3 import blake3

from swarm.vector.digest import (
    LEAF_BYTES,
    chunk_bytes,
    chunk_digest,
    merkle_root,
    merkle_root_async,
    state_digest,
    state_leaf,
    state_leaves,
)
from swarm.vector.grid import Grid


def reference_root(leaves: Sequence[bytes]) -> bytes:
    """Compute a root exactly as section 2.1.1 of RFC 9162 defines it, but with BLAKE3."""
    if not leaves:
        return blake3(b"").digest()
    if len(leaves) == 1:
        return blake3(b"\x00" + leaves[0]).digest()
    split = 1
    while split * 2 < len(leaves):
        split *= 2
    return blake3(b"\x01" + reference_root(leaves[:split]) + reference_root(leaves[split:])).digest()


@pytest.mark.parametrize("count", range(20))
def test_root_has_the_shape_of_rfc_9162(count: int) -> None:
    leaves = [bytes([index]) * index for index in range(count)]

    assert merkle_root(leaves) == reference_root(leaves)


def test_an_inner_node_cannot_pass_for_a_leaf() -> None:
    content_of_parent = reference_root([b"a"]) + reference_root([b"b"])

    assert merkle_root([content_of_parent]) != merkle_root([b"a", b"b"])


def test_chunk_digest_is_blake3() -> None:
    # This test vector is from the BLAKE3 specification.
    assert chunk_digest(b"").hex() == "af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262"


def test_leaves_check_single_chunks() -> None:
    grid = Grid(elements=10, chunk_elements=4)
    base = np.arange(10, dtype=np.float32)
    momentum = np.ones(10, np.float32)

    leaves = state_leaves(grid, base, (momentum,))

    assert len(leaves) == 2 * grid.chunks
    assert {len(leaf) for leaf in leaves} == {LEAF_BYTES}
    assert merkle_root(leaves) == state_digest(grid, base, (momentum,))

    # `state_leaf` takes the numbers of a vector and of a chunk, and that chunk's bytes.
    base_leaves = leaves[: grid.chunks]
    momentum_leaves = leaves[grid.chunks :]
    last_chunk_of_base = base[8:].astype("<f4").tobytes()
    assert state_leaf(0, 2, last_chunk_of_base) == base_leaves[2]
    assert state_leaf(1, 2, last_chunk_of_base) != momentum_leaves[2]
    assert momentum_leaves[0] != momentum_leaves[1], "equal bytes in another chunk give another leaf"


def test_the_digest_binds_values_vectors_and_chunk_size() -> None:
    zeros = np.zeros(16, np.float32)

    digests = [
        state_digest(Grid(16, 4), zeros, ()),
        state_digest(Grid(16, 8), zeros, ()),  # larger chunks
        state_digest(Grid(8, 4), zeros[:8], (zeros[8:],)),  # the same bytes as two vectors
        state_digest(Grid(16, 4), zeros, (zeros,)),  # one more vector
        state_digest(Grid(16, 4), -zeros, ()),  # negative zeros
    ]

    assert len(set(digests)) == len(digests)


def reference_leaf(*, vector: int, chunk: int, content: bytes) -> bytes:
    return struct.pack("<3Q", vector, chunk, len(content)) + blake3(content).digest()


def test_digest_is_pinned() -> None:
    """The bytes are a contract between versions; changing them needs a new version of the charter."""
    base = np.array([1.5, -2.0, 0.0], np.float32)
    leaves = [
        reference_leaf(vector=0, chunk=0, content=bytes.fromhex("0000c03f 000000c0")),
        reference_leaf(vector=0, chunk=1, content=bytes.fromhex("00000000")),
    ]

    assert state_digest(Grid(elements=3, chunk_elements=2), base, ()) == reference_root(leaves)


def test_chunk_bytes_are_little_endian_and_not_a_copy() -> None:
    values = np.array([1.0], np.float32)

    view = chunk_bytes(values)

    assert bytes(view) == struct.pack("<f", 1.0)
    values[0] = 2.0
    assert bytes(view) == struct.pack("<f", 2.0)


@pytest.mark.parametrize("count", [0, 1, 4096, 4097, 5 * 4096 - 3])
def test_async_merkle_root_equals_the_synchronous_one(count: int) -> None:
    leaves = [number.to_bytes(4) for number in range(count)]

    assert asyncio.run(merkle_root_async(leaves)) == merkle_root(leaves)

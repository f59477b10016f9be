"""`Int8Chunks` stores a vector's chunks in int8, each in a *slot* of a chunk store. Missing chunks read as zeros."""

import numpy as np
import pytest

from swarm.errors import ProtocolError, StateError
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.grid import Grid
from swarm.vector.stored import Int8Chunks, int8_slot_bytes
from tests.unit.vector.full_store import make_full_store

CHUNK_ELEMENTS = 256
GRID = Grid(700, CHUNK_ELEMENTS)


def constant_chunk(value: float) -> np.ndarray:
    return np.full(CHUNK_ELEMENTS, value, np.float32)


def test_a_chunk_that_the_disk_refuses_is_zeros() -> None:
    store = make_full_store(int8_slot_bytes(GRID))
    chunks = Int8Chunks.zeros(GRID, store)

    with pytest.raises(StateError):
        chunks.put(0, constant_chunk(1))

    assert 0 not in chunks
    assert not chunks.get(0).any()
    assert store.used_slots == 0


def test_taken_chunk_shares_its_slot_and_outlives_its_source() -> None:
    store = ChunkStore(int8_slot_bytes(GRID))
    source = Int8Chunks.zeros(GRID, store)
    target = Int8Chunks.zeros(GRID, store)
    source.put(1, constant_chunk(127))
    target.put(1, constant_chunk(1))

    target.take(1, source)
    assert store.used_slots == 1

    source.clear()
    source.put(1, constant_chunk(0))
    assert target.get(1).tolist() == [127.0] * CHUNK_ELEMENTS


def test_chunks_come_back_within_a_hundredth_and_a_later_one_replaces_the_first() -> None:
    chunks = Int8Chunks.zeros(GRID)
    random = np.random.default_rng(1)
    values = [random.standard_normal(GRID.length(chunk)).astype(np.float32) for chunk in range(GRID.chunks)]

    for chunk in (2, 0, 1):
        chunks.put(chunk, values[chunk])
    values[0] = -values[0]
    chunks.put(0, values[0])

    for chunk, expected in enumerate(values):
        np.testing.assert_allclose(chunks.get(chunk), expected, atol=np.abs(expected).max() / 100)


def test_a_chunk_that_is_not_there_is_zeros() -> None:
    chunks = Int8Chunks.zeros(GRID)

    assert 2 not in chunks
    assert chunks.get(2).tolist() == [0.0] * GRID.length(2)


def test_invalid_or_too_few_encoded_bytes_are_refused() -> None:
    chunks = Int8Chunks.zeros(GRID)

    with pytest.raises(ProtocolError):
        chunks.put_codes(0, b"\xff" * len(chunks.codes(0)))
    with pytest.raises(ProtocolError):
        chunks.put_codes(0, bytes(3))

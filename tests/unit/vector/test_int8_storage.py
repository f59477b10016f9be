"""Chunks kept in int8: each value comes back within a hundredth."""

import numpy as np
import pytest

from swarm.errors import ProtocolError, StateError
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.grid import Grid
from swarm.vector.stored import Int8Chunks, int8_slot_bytes
from tests.unit.vector.full_store import make_full_store

GRID = Grid(700, 256)


def test_a_chunk_that_the_disk_refuses_is_zeros() -> None:
    kept = Int8Chunks.zeros(GRID, store := make_full_store(int8_slot_bytes(GRID)))
    with pytest.raises(StateError):
        kept.put(0, np.ones(256, np.float32))
    assert 0 not in kept
    assert not kept.get(0).any()
    assert store.used_slots == 0


def test_taken_chunk_shares_its_slot_and_outlives_its_source() -> None:
    store = ChunkStore(int8_slot_bytes(GRID))
    source = Int8Chunks.zeros(GRID, store)
    kept = Int8Chunks.zeros(GRID, store)
    source.put(1, np.full(256, 127, np.float32))
    kept.put(1, np.ones(256, np.float32))
    kept.take(1, source)
    assert store.used_slots == 1
    source.clear()
    source.put(1, np.zeros(256, np.float32))
    assert kept.get(1).tolist() == [127.0] * 256


def test_chunks_come_back_in_any_order_and_a_later_one_replaces_the_first() -> None:
    kept = Int8Chunks.zeros(GRID)
    random = np.random.default_rng(1)
    values = [random.standard_normal(GRID.length(chunk)).astype(np.float32) for chunk in range(GRID.chunks)]
    for chunk in (2, 0, 1):
        kept.put(chunk, values[chunk])
    kept.put(0, -values[0])
    for chunk, sign in enumerate((-1, 1, 1)):
        np.testing.assert_allclose(kept.get(chunk), sign * values[chunk], atol=np.abs(values[chunk]).max() / 100)


def test_a_chunk_that_is_not_there_is_zeros() -> None:
    kept = Int8Chunks.zeros(GRID)
    assert 2 not in kept
    assert kept.get(2).tolist() == [0.0] * GRID.length(2)


def test_codes_that_no_encoder_makes_are_refused() -> None:
    kept = Int8Chunks.zeros(GRID)
    with pytest.raises(ProtocolError):
        kept.put_codes(0, b"\xff" * len(kept.codes(0)))
    with pytest.raises(ProtocolError):
        kept.put_codes(0, bytes(3))

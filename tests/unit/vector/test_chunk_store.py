"""The copy-on-write chunk store: versions of a vector never see each other's writes, and free slots are used again.

A *slot* is the buffer that holds one chunk of a vector. `pin` makes a new *version* that shares all slots with the
old one, until either of them is written.
"""

import errno
import gc
import os
from pathlib import Path

import numpy as np
import pytest

from swarm.errors import StateError
from swarm.platform.memory import make_shared_fd
from swarm.vector.chunk_store import Backing, ChunkStore
from swarm.vector.grid import Grid, Vector
from swarm.vector.stored import StoredVector, slot_bytes

GRID = Grid(elements=41_000, chunk_elements=3_000)
VALUES_N = np.arange(GRID.elements, dtype=np.float32)


@pytest.fixture(params=["memory", "shared", "file"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> ChunkStore:
    if request.param == "memory":
        return ChunkStore(slot_bytes(GRID), Backing(folder=None))
    if request.param == "file":
        return ChunkStore(slot_bytes(GRID), Backing(folder=tmp_path))
    with open(make_shared_fd(), "rb") as shared_memory:
        return ChunkStore(slot_bytes(GRID), Backing(shared_memory.fileno()))


def test_versions_behave_like_copies(store: ChunkStore) -> None:
    """Random operations are applied both to stored versions and to plain arrays, which must stay equal."""
    random = np.random.default_rng(0)
    versions = [StoredVector.zeros(GRID, store)]
    arrays: list[Vector] = [np.zeros_like(VALUES_N)]

    for _ in range(600):
        index = int(random.integers(len(versions)))
        chunk = int(random.integers(GRID.chunks))
        operation = random.random()
        if operation < 0.1:
            versions.append(versions[index].pin())
            arrays.append(arrays[index].copy())
        elif operation < 0.2 and len(versions) > 1:
            versions.pop(index).release()
            arrays.pop(index)
        elif operation < 0.25:
            store.trim(0)  # give all free slots back to the system
        elif operation < 0.3:
            versions[index].version.clear(chunk)
            arrays[index][GRID.bounds(chunk)] = 0
        else:
            old_values = versions[index].chunk(chunk)
            increment = np.float32(random.random())
            with versions[index].writing(chunk) as new_values:
                np.add(old_values, increment, out=new_values)
            arrays[index][GRID.bounds(chunk)] += increment

        start, stop = sorted(random.integers(GRID.elements + 9, size=2))  # this may reach beyond the end
        for version, array in zip(versions, arrays, strict=True):
            assert np.array_equal(version[start:stop], array[start:stop])

    for version in versions:
        version.release()
    assert store.used_slots == 0


def test_a_pin_costs_only_the_chunks_that_change(store: ChunkStore) -> None:
    vector = StoredVector.of(GRID, VALUES_N, store)

    vector.write(0, vector.chunk(0) + 1)
    assert store.used_slots == GRID.chunks, "without a pin, a chunk is overwritten in place"

    for _ in range(5):
        with vector.pin():
            vector.write(1, vector.chunk(1) + 1)
            assert store.used_slots == GRID.chunks + 1
    assert store.used_slots == GRID.chunks
    assert store.spare_slots == 1, "the same extra slot has served all five pins"


def test_a_forgotten_version_is_garbage_collected(store: ChunkStore) -> None:
    StoredVector.of(GRID, VALUES_N, store)

    gc.collect()

    assert store.used_slots == 0


def test_a_released_version_cannot_be_read(store: ChunkStore) -> None:
    vector = StoredVector.zeros(GRID, store)

    vector.release()

    with pytest.raises(AssertionError, match="released"):
        vector.chunk(0)


def test_another_store_reads_a_vector_through_its_slot_table() -> None:
    with open(make_shared_fd(), "rb") as shared_memory:
        nodes_store = ChunkStore(slot_bytes(GRID), Backing(shared_memory.fileno()))
        trainers_store = ChunkStore(slot_bytes(GRID), Backing(shared_memory.fileno()))
    vector = StoredVector.of(GRID, VALUES_N, nodes_store)

    borrowed = StoredVector(GRID, trainers_store.borrow(vector.version.table))

    assert np.array_equal(borrowed[:], VALUES_N)


def test_a_full_disk_leaves_the_pinned_version_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_with_full_disk(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    store = ChunkStore(slot_bytes(GRID), Backing(folder=tmp_path))
    vector = StoredVector.of(GRID, VALUES_N, store)
    monkeypatch.setattr(os, "pwrite", fail_with_full_disk)

    with vector.pin() as new_version, pytest.raises(StateError, match=f"{tmp_path}: No space left"):
        new_version.write(2, np.ones(GRID.length(2), np.float32))

    assert np.array_equal(vector[:], VALUES_N)
    assert store.used_slots == GRID.chunks
    assert not list(tmp_path.iterdir())

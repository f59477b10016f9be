"""The chunk store beside plain arrays: versions never see each other's writes, and free slots are used again."""

import errno
import gc
import os
from pathlib import Path

import numpy as np
import pytest

from swarm.errors import StateError
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.vector.chunk_store import Backing, ChunkStore
from swarm.vector.grid import Grid, Vector
from swarm.vector.stored import StoredVector, slot_bytes

GRID = Grid(41_000, 3_000)
VALUES_N = np.arange(GRID.elements, dtype=np.float32)


@pytest.fixture(params=["memory", "shared", "file"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> ChunkStore:
    if request.param != "shared":
        return ChunkStore(slot_bytes(GRID), Backing(folder=tmp_path if request.param == "file" else None))
    with open(make_shared_fd(), "rb") as memory:
        return ChunkStore(slot_bytes(GRID), Backing(memory.fileno()))


def test_versions_behave_like_copies(store: ChunkStore) -> None:
    random = np.random.default_rng(0)
    live: list[tuple[StoredVector, Vector]] = [(StoredVector.zeros(GRID, store), np.zeros_like(VALUES_N))]
    for _ in range(600):
        stored, plain_N = live[number := int(random.integers(len(live)))]
        chunk = int(random.integers(GRID.chunks))
        move = random.random()
        if move < 0.1:
            live.append((stored.pin(), plain_N.copy()))
        elif move < 0.2 and len(live) > 1:
            live.pop(number)[0].release()
        elif move < 0.25:
            store.trim(0)
        elif move < 0.3:
            stored.version.clear(chunk)
            plain_N[GRID.bounds(chunk)] = 0
        else:
            before_n = stored.chunk(chunk)
            step = np.float32(random.random())
            with stored.writing(chunk) as after_n:
                np.add(before_n, step, out=after_n)
            plain_N[GRID.bounds(chunk)] += step
        part = slice(*sorted(random.integers(GRID.elements + 9, size=2)))
        assert all(np.array_equal(each[part], plain_N[part]) for each, plain_N in live)
    for stored, _ in live:
        stored.release()
    assert store.used_slots == 0


def test_a_pin_costs_only_the_chunks_that_change(store: ChunkStore) -> None:
    stored = StoredVector.of(GRID, VALUES_N, store)
    stored.write(0, stored.chunk(0) + 1)
    assert store.used_slots == GRID.chunks
    for _ in range(5):
        with stored.pin():
            stored.write(1, stored.chunk(1) + 1)
            assert store.used_slots == GRID.chunks + 1
    assert (store.used_slots, store.spare_slots) == (GRID.chunks, 1)


def test_a_forgotten_version_is_collected_and_a_released_one_is_not_read(store: ChunkStore) -> None:
    StoredVector.of(GRID, VALUES_N, store)
    gc.collect()
    assert store.used_slots == 0
    (stored := StoredVector.zeros(GRID, store)).release()
    with pytest.raises(AssertionError, match="released"):
        stored.chunk(0)


def test_another_store_reads_a_vector_through_its_slot_table() -> None:
    with open(make_shared_fd(), "rb") as memory:
        ours, theirs = (ChunkStore(slot_bytes(GRID), Backing(memory.fileno())) for _ in range(2))
    stored = StoredVector.of(GRID, VALUES_N, ours)
    assert np.array_equal(StoredVector(GRID, theirs.borrow(stored.version.table))[:], VALUES_N)


def test_a_full_disk_leaves_the_pinned_version_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    stored = StoredVector.of(GRID, VALUES_N, ChunkStore(slot_bytes(GRID), Backing(folder=tmp_path)))
    monkeypatch.setattr(os, "pwrite", refuse)
    with stored.pin() as after, pytest.raises(StateError, match=f"{tmp_path}: No space left"):
        after.write(2, np.ones(GRID.length(2), np.float32))
    assert np.array_equal(stored[:], VALUES_N)
    assert stored.version.store.used_slots == GRID.chunks
    assert not list(tmp_path.iterdir())

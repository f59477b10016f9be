"""A checkpoint passes through shared memory from one node to the next, or to the disk."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from swarm.chain.run import Run
from swarm.platform.files import write_all
from swarm.platform.memory import make_shared_fd
from swarm.storage.memory_checkpoint import CheckpointMemory, KeptCheckpoint, announce_short_stop
from swarm.storage.store import DiskStore, snapshot_path
from tests.simulated.features.helpers import small_public_charter

RUN = Run(small_public_charter(chunks=2))
VECTORS = [np.full(RUN.fragments.whole.elements, 3, dtype) for dtype in RUN.outer_optimizer.dtypes]
TRAINERS_BYTES = 2**22


@pytest.fixture
def shared_fd() -> Iterator[int]:
    """Memory that has the vectors of a node and its trainer."""
    fd = make_shared_fd()
    write_all(fd, memoryview(b"x" * TRAINERS_BYTES), 0)
    yield fd
    os.close(fd)


def test_next_node_gets_the_state_and_empty_memory(tmp_path: Path, shared_fd: int) -> None:
    event = CheckpointMemory(tmp_path, shared_fd).keep(7, VECTORS, DiskStore(tmp_path))
    memory = CheckpointMemory(tmp_path, shared_fd)

    memory.read(RUN, event)

    round_number, vectors = memory.take()
    assert round_number == 7
    assert all(np.array_equal(read, kept) for read, kept in zip(vectors, VECTORS, strict=True))
    assert os.fstat(shared_fd).st_size == 0
    assert memory.take() is None


def test_parent_frees_the_rest_and_saves_in_place_of_the_oldest_checkpoint(tmp_path: Path, shared_fd: int) -> None:
    store = DiskStore(tmp_path)
    for number in (0, 2, 4):
        snapshot_path(tmp_path, number).touch()
    kept = KeptCheckpoint(CheckpointMemory(tmp_path, shared_fd).keep(7, VECTORS, store), shared_fd)

    kept.free_the_rest()
    kept.save(tmp_path)

    assert store.snapshots() == [7, 4, 0]
    assert all(np.array_equal(read[:], vector) for read, vector in zip(store.load_snapshot(7), VECTORS, strict=True))
    if sys.platform == "linux":
        assert 512 * os.fstat(shared_fd).st_blocks < TRAINERS_BYTES


def test_short_stop_concerns_only_the_node_that_is_running(tmp_path: Path, shared_fd: int) -> None:
    running = CheckpointMemory(tmp_path, shared_fd)

    announce_short_stop(tmp_path, room_bytes=100)

    assert running.room_bytes() == 100
    assert CheckpointMemory(tmp_path, shared_fd).room_bytes() is None

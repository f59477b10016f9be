"""Tests of the outer step on a head, the state after a committed round, both in place and into a copy.

A state's vectors are kept in copy-on-write stores, in memory or in files, where each chunk takes one slot. Pinning a
head keeps its version of the vectors unchanged. Replaying a round applies its committed results to the head.
"""

import asyncio
import errno
import os
import threading
import tracemalloc
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.head import Head, compute_successor, replay_round
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement
from swarm.storage.resume import resume
from swarm.storage.store import DiskStore
from swarm.vector import chunk_store
from swarm.vector.digest import state_digest
from swarm.vector.grid import Grid
from swarm.vector.stored import StoredVector
from tests.legacy_charters import legacy_charter
from tests.unit.chain.samples import make_chain, save_round, small_charter

RUN = Run(small_charter())
ROUND_1, ROUND_2 = make_chain(RUN, rounds=2)
SLOTS_PER_STATE = RUN.grid.chunks * (1 + RUN.outer_optimizer.vectors)


async def copy_head(head: Head, stores: ChunkStores) -> Head:
    return Head.at(head.position, await stores.copy_state(RUN.grid, head.vectors), head.leaves)


def hash_vectors(head: Head) -> bytes:
    return state_digest(head.base_N.grid, head.base_N, head.outer_VN)


def used_slots(stores: ChunkStores) -> int:
    return sum(store.used_slots for store in stores.all)


def allocated_slots(stores: ChunkStores) -> int:
    return sum(store.used_slots + store.spare_slots for store in stores.all)


@pytest.mark.parametrize("placement", [IN_MEMORY, IN_FILES], ids=["in memory", "in files"])
@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_replay_writes_over_a_head_that_is_not_pinned(placement: Placement, is_pinned: bool, tmp_path: Path) -> None:
    async def main() -> None:
        stores = ChunkStores(placement, tmp_path)
        head = await copy_head(ROUND_1.after, stores)
        pinned = head.pin() if is_pinned else None

        new_head = await replay_round(RUN, head, head.position.verify(RUN, ROUND_2.record), ROUND_2.results)

        assert new_head is not None
        assert hash_vectors(new_head) == ROUND_2.after.state_digest
        assert head.base_N.version.is_released
        if pinned is None:
            assert allocated_slots(stores) == SLOTS_PER_STATE
        else:
            assert allocated_slots(stores) == 2 * SLOTS_PER_STATE
            assert hash_vectors(pinned) == ROUND_1.after.state_digest

    asyncio.run(main())


def test_replay_of_wrong_results_returns_no_head_and_frees_its_slots() -> None:
    async def main() -> None:
        stores = ChunkStores()
        head = await copy_head(ROUND_1.after, stores)

        new_head = await replay_round(RUN, head, head.position.verify(RUN, ROUND_2.record), results=ROUND_1.results)

        assert new_head is None
        assert used_slots(stores) == 0

    asyncio.run(main())


def test_stalled_disk_blocks_no_other_task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor may a cancelled step free a slot that its thread still writes to."""
    is_writing = threading.Event()
    may_write = threading.Event()
    real_write = chunk_store.write_all

    def stalled_write(fd: int, data: memoryview, offset: int) -> None:
        is_writing.set()
        assert may_write.wait(timeout=30), "the event loop waited for the disk"
        real_write(fd, data, offset)

    async def main() -> None:
        stores = ChunkStores(IN_FILES, tmp_path)
        head = await copy_head(ROUND_1.after, stores)
        monkeypatch.setattr(chunk_store, "write_all", stalled_write)
        step = asyncio.create_task(
            compute_successor(RUN, head, ROUND_2.results, effective_peers=[3.0] * RUN.grid.chunks)
        )
        await asyncio.to_thread(is_writing.wait, timeout=30)

        for _ in range(2):
            step.cancel()
            await asyncio.wait([step], timeout=0.01)
        assert not step.done()
        assert used_slots(stores) > SLOTS_PER_STATE

        may_write.set()
        await asyncio.wait([step])
        assert step.cancelled()
        assert used_slots(stores) == SLOTS_PER_STATE
        assert hash_vectors(head) == head.state_digest

    asyncio.run(main())


def test_a_restart_on_files_holds_no_whole_vector(tmp_path: Path) -> None:
    elements = 2**20
    vector_bytes = 4 * elements
    run = Run(legacy_charter(genesis=3, elements=elements, chunk_elements=2**14))
    first, second = make_chain(run, rounds=2)

    async def main() -> None:
        store = DiskStore(tmp_path, chunks=ChunkStores(IN_FILES, tmp_path))
        await save_round(store, first)
        await save_round(store, second, snapshot=False)

        tracemalloc.start()
        try:
            head = await resume(run, store, report=print)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()

        assert head is not None
        assert head.base_N.is_on_disk
        assert hash_vectors(head) == second.after.state_digest
        assert peak_bytes < vector_bytes / 2

    asyncio.run(main())


@pytest.fixture
def store_with_checkpoint(tmp_path: Path) -> DiskStore:
    store = DiskStore(tmp_path, chunks=ChunkStores(IN_FILES, tmp_path))
    asyncio.run(save_round(store, ROUND_1))
    return store


def failing_with(code: int) -> Mock:
    return Mock(side_effect=OSError(code, os.strerror(code)))


def test_unreadable_checkpoint_is_set_aside(store_with_checkpoint: DiskStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "preadv", failing_with(errno.EIO))

    assert asyncio.run(resume(RUN, store_with_checkpoint, report=print)) is None
    assert not store_with_checkpoint.snapshots()


def test_checkpoint_that_cannot_be_loaded_for_lack_of_space_is_kept(
    store_with_checkpoint: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "pwrite", failing_with(errno.ENOSPC))

    with pytest.raises(StateError, match="No space left"):
        asyncio.run(resume(RUN, store_with_checkpoint, report=print))

    assert store_with_checkpoint.snapshots() == [1]


def test_initial_momentum_of_zeros_takes_no_space() -> None:
    stores = ChunkStores()
    initial = ROUND_1.before

    with Head.at(initial.position, asyncio.run(stores.copy_state(RUN.grid, initial.vectors))) as head:
        assert hash_vectors(head) == head.state_digest
        assert allocated_slots(stores) == RUN.grid.chunks  # only those of the base


def test_chunk_with_a_negative_zero_is_stored() -> None:
    values_N = np.array([0.0, 0.0, 0.0, -0.0], np.float32)

    stored = StoredVector.of(Grid(elements=4, chunk_elements=2), values_N)

    assert stored[:].tobytes() == values_N.tobytes()
    assert stored.version.store.used_slots == 1

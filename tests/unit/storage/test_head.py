"""Tests of the outer step on a head, both in place and into a copy, in memory and in files."""

import asyncio
import errno
import os
import threading
import tracemalloc
from pathlib import Path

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
from tests.simulation import make_charter
from tests.unit.chain.samples import make_chain, save_round, small_charter

RUN = Run(small_charter())
CHAIN = make_chain(RUN, 2)
STATE_SLOTS = RUN.grid.chunks * (1 + RUN.outer_optimizer.vectors)


async def first_head(chunks: ChunkStores) -> Head:
    head = CHAIN[0].after
    return Head.at(head.position, await chunks.copy_state(RUN.grid, head.vectors), head.leaves)


def digest(head: Head) -> bytes:
    return state_digest(head.base_N.grid, head.base_N, head.outer_VN)


def taken_slots(chunks: ChunkStores) -> int:
    return sum(store.used_slots + store.spare_slots for store in chunks.all)


@pytest.mark.parametrize("placement", [IN_MEMORY, IN_FILES])
@pytest.mark.parametrize("is_pinned", [False, True])
def test_a_replay_writes_over_a_head_that_is_not_pinned(placement: Placement, is_pinned: bool, tmp_path: Path) -> None:
    async def main() -> None:
        chunks = ChunkStores(placement, tmp_path)
        head = await first_head(chunks)
        pinned = head.pin() if is_pinned else None
        after = await replay_round(RUN, head, head.position.verify(RUN, CHAIN[1].record), CHAIN[1].results)
        assert after is not None
        assert digest(after) == CHAIN[1].after.state_digest
        assert head.base_N.version.is_released
        assert taken_slots(chunks) == STATE_SLOTS * (1 + is_pinned)
        assert pinned is None or digest(pinned) == CHAIN[0].after.state_digest

    asyncio.run(main())


def test_replay_of_wrong_results_returns_no_head_and_frees_its_slots() -> None:
    async def main() -> None:
        chunks = ChunkStores()
        head = await first_head(chunks)
        assert await replay_round(RUN, head, head.position.verify(RUN, CHAIN[1].record), CHAIN[0].results) is None
        assert not any(store.used_slots for store in chunks.all)

    asyncio.run(main())


def test_stalled_disk_blocks_no_other_task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor may a cancelled step free a slot that its thread still writes to."""
    is_writing = threading.Event()
    may_go_on = threading.Event()
    write_all = chunk_store.write_all

    def write(fd: int, data: memoryview, offset: int) -> None:
        is_writing.set()
        assert may_go_on.wait(30), "the event loop waited for the disk"
        write_all(fd, data, offset)

    async def main() -> None:
        chunks = ChunkStores(IN_FILES, tmp_path)
        head = await first_head(chunks)
        monkeypatch.setattr(chunk_store, "write_all", write)
        stepping = asyncio.create_task(compute_successor(RUN, head, CHAIN[1].results, [3.0] * RUN.grid.chunks))
        await asyncio.to_thread(is_writing.wait, 30)
        for _ in range(2):
            stepping.cancel()
            await asyncio.wait([stepping], timeout=0.01)
        assert not stepping.done()
        assert sum(store.used_slots for store in chunks.all) > STATE_SLOTS
        may_go_on.set()
        await asyncio.wait([stepping])
        assert stepping.cancelled()
        assert sum(store.used_slots for store in chunks.all) == STATE_SLOTS
        assert digest(head) == head.state_digest

    asyncio.run(main())


def test_a_restart_on_files_holds_no_whole_vector(tmp_path: Path) -> None:
    elements = 2**20
    run = Run(make_charter(3, elements=elements, chunk_elements=2**14))
    chain = make_chain(run, 2)

    async def main() -> None:
        store = DiskStore(tmp_path, chunks=ChunkStores(IN_FILES, tmp_path))
        await save_round(store, chain[0])
        await save_round(store, chain[1], snapshot=False)
        tracemalloc.start()
        try:
            head = await resume(run, store, print)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert head is not None
        assert head.base_N.is_on_disk
        assert digest(head) == chain[1].after.state_digest
        assert peak_bytes < 4 * elements / 2

    asyncio.run(main())


@pytest.mark.parametrize(("call", "code"), [("preadv", errno.EIO), ("pwrite", errno.ENOSPC)])
def test_only_an_unreadable_checkpoint_is_set_aside(
    call: str, code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> int:
        raise OSError(code, os.strerror(code))

    store = DiskStore(tmp_path, chunks=ChunkStores(IN_FILES, tmp_path))
    asyncio.run(save_round(store, CHAIN[0]))
    monkeypatch.setattr(os, call, refuse)
    if code == errno.EIO:
        assert asyncio.run(resume(RUN, store, print)) is None
        assert not store.snapshots()
    else:
        with pytest.raises(StateError, match="No space left"):
            asyncio.run(resume(RUN, store, print))
        assert store.snapshots() == [1]


def test_zeros_take_no_space_and_negative_zeros_are_preserved() -> None:
    chunks = ChunkStores()
    zero = CHAIN[0].before
    with Head.at(zero.position, asyncio.run(chunks.copy_state(RUN.grid, zero.vectors))) as head:
        assert digest(head) == head.state_digest
        assert taken_slots(chunks) == RUN.grid.chunks
    values_N = np.array([0.0, 0.0, 0.0, -0.0], np.float32)
    stored = StoredVector.of(Grid(4, 2), values_N)
    assert stored[:].tobytes() == values_N.tobytes()
    assert stored.version.store.used_slots == 1

"""Tests of `DownloadStore`, which keeps a partial download across restarts and removes it when it is complete."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement
from swarm.storage.store import DiskStore
from swarm.sync.download_file import Target
from swarm.sync.partial import MAX_BAD_SOURCES, DownloadStore, PartialState
from swarm.vector.digest import chunk_bytes, state_digest
from swarm.vector.grid import Readable
from swarm.vector.stored import release_all
from tests.simulation import peer_identity
from tests.unit.chain.samples import make_chain, small_charter

RUN = Run(small_charter())
MADE = make_chain(RUN, 1)[0]
VECTORS = tuple(vector_N[:] for vector_N in MADE.after.vectors)
TARGET = Target(1, MADE.after.state_digest)
PIECES = len(VECTORS) * RUN.grid.chunks
OTHER = Target(2, bytes(32))


def piece(index: int) -> bytes:
    vector, chunk = divmod(index, RUN.grid.chunks)
    return bytes(chunk_bytes(VECTORS[vector][RUN.grid.bounds(chunk)]))


async def keep(partials: DownloadStore, *indices: int) -> PartialState:
    partial = await partials.open(TARGET)
    for index in indices:
        await partials.keep(partial, index, piece(index))
    return partial


def same(partial: PartialState, index: int) -> bool:
    vector, chunk = divmod(index, RUN.grid.chunks)
    return chunk_bytes(partial.vectors[vector][RUN.grid.bounds(chunk)]) == piece(index)


def is_the_state(vectors: Sequence[Readable] | None) -> bool:
    return vectors is not None and state_digest(RUN.grid, vectors[0], vectors[1:]) == TARGET.state_digest


@pytest.mark.parametrize("placement", [IN_MEMORY, IN_FILES])
def test_a_download_becomes_head_and_snapshot_without_a_copy(tmp_path: Path, placement: Placement) -> None:
    async def main() -> None:
        store = DiskStore(tmp_path, chunks=ChunkStores(placement, tmp_path))
        partials = DownloadStore(RUN, tmp_path / "download", pytest.fail, store.chunks)
        tables = [vector_N.version.table for vector_N in (await keep(partials, *range(PIECES))).vectors]
        (inode,) = (path.stat().st_ino for path in (tmp_path / "download").iterdir())
        vectors = await partials.finish(store)
        assert is_the_state(vectors)
        assert [vector_N.version.table for vector_N in vectors] == tables
        assert sum(each.used_slots for each in store.chunks.all) == PIECES
        assert is_the_state(store.load_snapshot(1))
        assert (tmp_path / "snapshots" / "000000001").stat().st_ino == inode
        assert partials.target() is None
        release_all(vectors)
        assert not any(each.used_slots for each in store.chunks.all)

    asyncio.run(main())


def test_a_file_that_lacks_a_piece_does_not_become_the_snapshot(tmp_path: Path) -> None:
    async def main() -> None:
        partials = DownloadStore(RUN, tmp_path / "download", pytest.fail)
        store = DiskStore(tmp_path)
        await keep(partials, *range(PIECES))
        (path,) = (tmp_path / "download").iterdir()
        path.write_bytes(path.read_bytes()[:-8] + bytes(8))
        await partials.finish(store)
        assert is_the_state(store.load_snapshot(1))
        assert not path.exists()

    asyncio.run(main())


def test_download_begun_by_an_earlier_release_resumes(tmp_path: Path) -> None:
    """Its file has no header, and ends with the last piece that came."""

    async def main() -> None:
        (folder := tmp_path / "download").mkdir()
        (folder / f"000000001-{TARGET.state_digest.hex()}").write_bytes(bytes(len(piece(0))) + piece(1))
        await keep(DownloadStore(RUN, folder, pytest.fail), 2)
        partials = DownloadStore(RUN, folder, pytest.fail)
        store = DiskStore(tmp_path)
        partial = await partials.open(TARGET)
        assert same(partial, 1)
        assert same(partial, 2)
        assert partial.unchecked >= {1, 2}
        await keep(partials, 0, *range(3, PIECES))
        assert is_the_state(await partials.finish(store))
        assert is_the_state(store.load_snapshot(1))

    asyncio.run(main())


def test_same_target_resumes_in_memory_and_another_starts_afresh() -> None:
    async def main() -> None:
        partials = DownloadStore(RUN, None, print)
        assert partials.target() is None
        partial = await keep(partials, 0, 4)
        assert partials.target() == TARGET
        assert await partials.open(TARGET) is partial
        assert partial.verified == {0, 4}
        assert (await partials.open(OTHER)).verified == set()
        await partials.clear()
        assert partials.target() is None

    asyncio.run(main())


def test_pieces_survive_a_restart_and_are_removed_by_clear(tmp_path: Path) -> None:
    async def main() -> None:
        await keep(DownloadStore(RUN, tmp_path / "download", print), 1, 5)
        later = DownloadStore(RUN, tmp_path / "download", print)
        assert later.target() == TARGET
        partial = await later.open(TARGET)
        # the caller compares them with their leaves
        assert partial.unchecked >= {1, 5}
        assert partial.verified == set()
        assert same(partial, 1)
        assert same(partial, 5)
        assert not same(partial, 0)
        await later.clear()
        assert os.listdir(tmp_path / "download") == []

    asyncio.run(main())


_WRITER = """
import asyncio, os, signal, sys
from pathlib import Path
from tests.unit.sync.test_partial import RUN, keep
from swarm.sync.partial import DownloadStore

async def main():
    await keep(DownloadStore(RUN, Path(sys.argv[1]), print), 0, 3)
    os.kill(os.getpid(), signal.SIGKILL)

asyncio.run(main())
"""


def test_sigkill_loses_nothing_that_was_kept(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", _WRITER, str(tmp_path)], check=False, cwd=Path.cwd())
    assert done.returncode == -9
    partial = asyncio.run(DownloadStore(RUN, tmp_path, print).open(TARGET))
    assert same(partial, 0)
    assert same(partial, 3)


@pytest.mark.parametrize("size", [0, 7, 1001, 10**5])
def test_a_torn_or_overlong_file_is_read_as_far_as_it_goes(tmp_path: Path, size: int) -> None:
    async def main() -> None:
        await keep(DownloadStore(RUN, tmp_path, print), 0)
        (name,) = os.listdir(tmp_path)
        os.truncate(tmp_path / name, size)
        partial = await DownloadStore(RUN, tmp_path, print).open(TARGET)
        assert [vector_N[:].shape for vector_N in partial.vectors] == [(RUN.grid.elements,)] * len(VECTORS)
        await keep(later := DownloadStore(RUN, tmp_path, print), *range(PIECES))
        await later.finish(store := DiskStore(tmp_path / "state"))
        assert is_the_state(store.load_snapshot(1))

    asyncio.run(main())


def test_new_download_replaces_the_old_one_and_keeps_unrelated_files(tmp_path: Path) -> None:
    async def main() -> None:
        await keep(DownloadStore(RUN, tmp_path, print), 0)
        for name in ("notes.txt", "7-zz", "7"):
            (tmp_path / name).write_text("mine")
        later = DownloadStore(RUN, tmp_path, print)
        assert (await later.open(OTHER)).verified == set()
        assert sorted(os.listdir(tmp_path)) == [f"000000002-{bytes(32).hex()}", "7", "7-zz", "notes.txt"]

    asyncio.run(main())


def test_unusable_disk_only_prevents_resuming(tmp_path: Path) -> None:
    async def main() -> None:
        messages: list[str] = []
        (tmp_path / "download").write_text("a file where a folder should be")
        partials = DownloadStore(RUN, tmp_path / "download", messages.append)
        partial = await keep(partials, 0, 1)
        assert partial.verified == {0, 1}
        assert same(partial, 0)
        assert len(messages) == 1
        assert "a restart begins it anew" in messages[0]

    asyncio.run(main())


def test_disk_that_fills_up_midway_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        messages: list[str] = []
        partials = DownloadStore(RUN, tmp_path, messages.append)
        await keep(partials, 0)

        def full(*_: object) -> int:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr("swarm.storage.disk.os.pwrite", full)
        partial = await keep(partials, 1, 2)
        assert partial.verified == {0, 1, 2}
        assert same(partial, 2)
        assert [text for text in messages if "No space left" in text] == messages
        assert len(messages) == 1

    asyncio.run(main())


def test_list_of_bad_sources_is_bounded_and_keeps_the_newest() -> None:
    partials = DownloadStore(RUN, None, print)
    peers = [peer_identity(number).peer_id for number in range(2)]
    partials.distrust(peers[0])
    for number in range(MAX_BAD_SOURCES - 1):
        partials.distrust(PeerId(f"peer {number}"))
    assert peers[0] in partials.bad_sources
    assert len(partials.bad_sources) == MAX_BAD_SOURCES
    partials.distrust(peers[1])
    assert peers[1] in partials.bad_sources
    assert peers[0] not in partials.bad_sources
    assert len(partials.bad_sources) == MAX_BAD_SOURCES

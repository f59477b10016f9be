"""Tests of `DownloadStore`, which keeps a partial download of a state across restarts, until it is complete.

A piece is one chunk of one of the state's vectors, and the target names the state by round and digest. Pieces are kept
both in the peer's chunk stores and in one file, which finally becomes the state's snapshot. A piece is `verified` if it
arrived in this process, and `unchecked` if it was read back from the file.
"""

import asyncio
import errno
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest

from swarm.identity.peer_id import PeerId
from swarm.storage import write_budget
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.deferred_writes import DeferredWrites
from swarm.storage.placement import IN_FILES, IN_MEMORY, Placement
from swarm.storage.store import DiskStore
from swarm.sync.download_file import Target
from swarm.sync.partial import MAX_BAD_SOURCES, DownloadStore, PartialState
from swarm.vector.digest import chunk_bytes, state_digest
from swarm.vector.grid import Readable
from swarm.vector.stored import release_all
from tests.paths import ROOT
from tests.unit.sync.killed_download import HEAD, PIECES_BEFORE_KILL, RUN
from tests.unit.sync.pieces import keep_pieces, pieces_of, target_of

PIECES = pieces_of(HEAD)
ALL_INDICES = range(len(PIECES))
TARGET = target_of(HEAD)
OTHER_TARGET = Target(round=2, state_digest=bytes(32))


def open_downloads(folder: Path | None) -> DownloadStore:
    """Return a new store, as after a restart. Without a folder, it keeps pieces only in memory."""
    return DownloadStore(RUN, folder, notify=pytest.fail)


def has_piece(partial: PartialState, index: int) -> bool:
    vector, chunk = divmod(index, RUN.grid.chunks)
    return chunk_bytes(partial.vectors[vector][RUN.grid.bounds(chunk)]) == PIECES[index]


def assert_is_target_state(vectors: Sequence[Readable] | None) -> None:
    assert vectors is not None
    assert state_digest(RUN.grid, vectors[0], vectors[1:]) == TARGET.state_digest


def used_slots(stores: ChunkStores) -> int:
    """Return how many chunks are stored."""
    return sum(store.used_slots for store in stores.all)


@pytest.mark.parametrize("placement", [IN_MEMORY, IN_FILES], ids=["in memory", "in files"])
def test_a_download_becomes_head_and_snapshot_without_a_copy(tmp_path: Path, placement: Placement) -> None:
    async def main() -> None:
        store = DiskStore(tmp_path, chunks=ChunkStores(placement, tmp_path))
        downloads = DownloadStore(RUN, tmp_path / "download", notify=pytest.fail, chunks=store.chunks)
        partial = await keep_pieces(downloads, HEAD, ALL_INDICES)
        chunk_locations = [vector.version.table for vector in partial.vectors]
        (inode,) = [path.stat().st_ino for path in (tmp_path / "download").iterdir()]

        vectors = await downloads.finish(store)

        assert_is_target_state(vectors)
        assert [vector.version.table for vector in vectors] == chunk_locations
        assert used_slots(store.chunks) == len(PIECES)
        assert_is_target_state(store.load_snapshot(1))
        assert (tmp_path / "snapshots" / "000000001").stat().st_ino == inode

        # The download has kept nothing for itself.
        assert downloads.target() is None
        release_all(vectors)
        assert used_slots(store.chunks) == 0

    asyncio.run(main())


def test_a_file_that_lacks_a_piece_does_not_become_the_snapshot(tmp_path: Path) -> None:
    async def main() -> None:
        downloads = open_downloads(tmp_path / "download")
        store = DiskStore(tmp_path)
        await keep_pieces(downloads, HEAD, ALL_INDICES)
        (path,) = (tmp_path / "download").iterdir()
        path.write_bytes(path.read_bytes()[:-8] + bytes(8))

        await downloads.finish(store)

        assert_is_target_state(store.load_snapshot(1))
        assert not path.exists()

    asyncio.run(main())


def test_download_begun_by_an_earlier_release_resumes(tmp_path: Path) -> None:
    """Its file has no header, and ends with the last piece that came, here piece 1."""

    async def main() -> None:
        folder = tmp_path / "download"
        folder.mkdir()
        (folder / f"000000001-{TARGET.state_digest.hex()}").write_bytes(bytes(len(PIECES[0])) + PIECES[1])
        await keep_pieces(open_downloads(folder), HEAD, [2])

        downloads = open_downloads(folder)
        partial = await downloads.open(TARGET)
        assert has_piece(partial, 1)
        assert has_piece(partial, 2)
        assert partial.unchecked >= {1, 2}

        store = DiskStore(tmp_path)
        await keep_pieces(downloads, HEAD, set(ALL_INDICES) - {1, 2})
        assert_is_target_state(await downloads.finish(store))
        assert_is_target_state(store.load_snapshot(1))

    asyncio.run(main())


def test_same_target_resumes_in_memory_and_another_starts_afresh() -> None:
    async def main() -> None:
        downloads = open_downloads(folder=None)
        assert downloads.target() is None

        partial = await keep_pieces(downloads, HEAD, [0, 4])
        assert downloads.target() == TARGET
        assert await downloads.open(TARGET) is partial
        assert partial.verified == {0, 4}

        assert (await downloads.open(OTHER_TARGET)).verified == set()

        await downloads.clear()
        assert downloads.target() is None

    asyncio.run(main())


def test_pieces_survive_a_restart_and_are_removed_by_clear(tmp_path: Path) -> None:
    async def main() -> None:
        await keep_pieces(open_downloads(tmp_path), HEAD, [1, 5])

        restarted = open_downloads(tmp_path)
        assert restarted.target() == TARGET
        partial = await restarted.open(TARGET)
        assert partial.unchecked >= {1, 5}
        assert partial.verified == set()
        assert [index for index in ALL_INDICES if has_piece(partial, index)] == [1, 5]

        await restarted.clear()
        assert os.listdir(tmp_path) == []

    asyncio.run(main())


def test_sigkill_loses_nothing_that_was_kept(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.unit.sync.killed_download", str(tmp_path)]
    assert subprocess.run(command, check=False, cwd=ROOT).returncode == -signal.SIGKILL

    partial = asyncio.run(open_downloads(tmp_path).open(TARGET))

    for index in PIECES_BEFORE_KILL:
        assert has_piece(partial, index)


@pytest.mark.parametrize("file_bytes", [0, 7, 1001, 10**5])
def test_a_torn_or_overlong_file_is_read_as_far_as_it_goes(tmp_path: Path, file_bytes: int) -> None:
    async def main() -> None:
        await keep_pieces(open_downloads(tmp_path), HEAD, [0])
        (name,) = os.listdir(tmp_path)
        os.truncate(tmp_path / name, file_bytes)

        partial = await open_downloads(tmp_path).open(TARGET)
        assert [vector[:].shape for vector in partial.vectors] == [(RUN.grid.elements,)] * len(HEAD.vectors)

        # The download can still be completed.
        downloads = open_downloads(tmp_path)
        await keep_pieces(downloads, HEAD, ALL_INDICES)
        store = DiskStore(tmp_path / "state")
        await downloads.finish(store)
        assert_is_target_state(store.load_snapshot(1))

    asyncio.run(main())


def test_new_download_replaces_the_old_one_and_keeps_unrelated_files(tmp_path: Path) -> None:
    async def main() -> None:
        await keep_pieces(open_downloads(tmp_path), HEAD, [0])
        unrelated_names = {"notes.txt", "7-zz", "7"}
        for name in unrelated_names:
            (tmp_path / name).write_text("mine")

        partial = await open_downloads(tmp_path).open(OTHER_TARGET)

        assert partial.verified == set()
        assert set(os.listdir(tmp_path)) == {f"000000002-{OTHER_TARGET.state_digest.hex()}"} | unrelated_names

    asyncio.run(main())


def test_unusable_disk_only_prevents_resuming(tmp_path: Path) -> None:
    warnings: list[str] = []
    (tmp_path / "download").write_text("a file where a folder should be")
    downloads = DownloadStore(RUN, tmp_path / "download", warnings.append)

    partial = asyncio.run(keep_pieces(downloads, HEAD, [0, 1]))

    assert partial.verified == {0, 1}
    assert has_piece(partial, 0)
    assert len(warnings) == 1
    assert "a restart begins it anew" in warnings[0]


def test_disk_that_fills_up_midway_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        warnings: list[str] = []
        downloads = DownloadStore(RUN, tmp_path, warnings.append)
        await keep_pieces(downloads, HEAD, [0])

        monkeypatch.setattr(os, "pwrite", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        partial = await keep_pieces(downloads, HEAD, [1, 2])

        assert partial.verified == {0, 1, 2}
        assert has_piece(partial, 2)
        assert len(warnings) == 1
        assert "No space left" in warnings[0]

    asyncio.run(main())


def test_list_of_bad_sources_is_bounded_and_keeps_the_newest() -> None:
    downloads = open_downloads(folder=None)
    peers = [PeerId(f"peer {number}") for number in range(MAX_BAD_SOURCES + 1)]

    for peer in peers[:-1]:
        downloads.distrust(peer)
    assert set(downloads.bad_sources) == set(peers[:-1])

    downloads.distrust(peers[-1])
    assert set(downloads.bad_sources) == set(peers[1:])


@pytest.mark.parametrize(("budget_bytes", "snapshots"), [(1, []), (16e9, [1])], ids=["large", "small"])
def test_a_peer_that_defers_its_writes_saves_only_a_small_download(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, budget_bytes: float, snapshots: list[int]
) -> None:
    monkeypatch.setattr(write_budget, "BYTES_A_DAY", budget_bytes)
    store = DiskStore(tmp_path)
    store.deferred.is_active = True
    downloads = DownloadStore(RUN, tmp_path / "download", notify=pytest.fail, deferred=store.deferred)

    asyncio.run(keep_pieces(downloads, HEAD, ALL_INDICES))
    assert_is_target_state(asyncio.run(downloads.finish(store)))

    assert store.snapshots() == snapshots
    assert store.deferred.unsaved_round == (None if snapshots else 1)


def test_a_deferred_download_resumes_after_an_orderly_stop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_budget, "BYTES_A_DAY", 1)
    stopped = DownloadStore(RUN, tmp_path, notify=pytest.fail, deferred=DeferredWrites(is_active=True))
    asyncio.run(keep_pieces(stopped, HEAD, [0, 1]))
    assert not list(tmp_path.iterdir())

    asyncio.run(stopped.save_unfinished())

    restarted = DownloadStore(RUN, tmp_path, notify=pytest.fail, deferred=DeferredWrites(is_active=True))
    partial = asyncio.run(restarted.open(TARGET))
    assert has_piece(partial, 0)
    assert has_piece(partial, 1)

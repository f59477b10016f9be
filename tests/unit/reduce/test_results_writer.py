"""Tests of `ResultsWriter` on a real disk: results are written as they arrive, and count only once they are durable."""

import asyncio
import errno
import os
import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from swarm.reduce.attempt import ChunkResults
from swarm.reduce.results_writer import ResultsWriter
from swarm.storage.store import DiskStore, result_rounds
from tests.unit.reduce.sample_results import empty_results, make_result
from tests.unit.round.hand_reduction import RUN

ROUND = 3
DIGEST = b"\xab" * 32
CHUNKS = range(RUN.grid.chunks)
FILE_CONTENT = b"".join(make_result(chunk).data for chunk in CHUNKS)


def start_writer(store: DiskStore) -> tuple[ResultsWriter, ChunkResults]:
    results, _ = empty_results()
    return ResultsWriter(store.stage_results(ROUND), results, len(CHUNKS)), results


def receive_all(results: ChunkResults) -> None:
    for chunk in reversed(CHUNKS):
        results.adopt(make_result(chunk))


def files_of(store: DiskStore) -> list[Path]:
    return list((store.folder / "results").iterdir())


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110 (a thread changes it)
            await asyncio.sleep(0.001)


def test_results_are_written_before_the_last_has_arrived(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.reduce.results_writer.BUFFER_BYTES", 1)
    store = DiskStore(tmp_path)

    async def main() -> None:
        writer, results = start_writer(store)
        results.adopt(make_result(0))
        await until(lambda: files_of(store))
        assert result_rounds(tmp_path) == []

        receive_all(results)
        assert await writer.save_as(DIGEST, results.digests())
        writer.close()

    asyncio.run(main())

    assert store.map_results(ROUND, DIGEST) == FILE_CONTENT
    assert len(files_of(store)) == 1


def test_saving_removes_old_results(tmp_path: Path) -> None:
    store = DiskStore(tmp_path)
    store.kept_rounds = 1

    async def main() -> None:
        await store.save_results(ROUND - 2, DIGEST, [b"old"])
        writer, results = start_writer(store)
        receive_all(results)
        assert await writer.save_as(DIGEST, results.digests())
        writer.close()

    asyncio.run(main())

    assert result_rounds(tmp_path) == [ROUND]


def test_saving_waits_for_a_slow_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = DiskStore(tmp_path)
    syncs = [threading.Event(), threading.Event()]  # those of the file and of its folder
    waiting: list[threading.Event] = []

    def slow_fsync(descriptor: int) -> None:
        waiting.append(syncs[len(waiting)])
        assert waiting[-1].wait(timeout=10)

    monkeypatch.setattr(os, "fsync", slow_fsync)

    async def main() -> None:
        writer, results = start_writer(store)
        receive_all(results)
        saving = asyncio.create_task(writer.save_as(DIGEST, results.digests()))

        await until(lambda: len(waiting) == 1)
        assert store.map_results(ROUND, DIGEST) is None
        syncs[0].set()
        await until(lambda: len(waiting) == 2)
        assert not saving.done()
        syncs[1].set()
        assert await saving

    asyncio.run(main())


def test_only_the_first_value_with_these_results_gets_the_file(tmp_path: Path) -> None:
    store = DiskStore(tmp_path)

    async def main() -> None:
        writer, results = start_writer(store)
        receive_all(results)
        other_results = (bytes(32), *results.digests()[1:])

        assert not await writer.save_as(b"other results", other_results)
        assert await writer.save_as(DIGEST, results.digests())
        assert not await writer.save_as(b"same results", results.digests())

    asyncio.run(main())

    assert len(files_of(store)) == 1


@pytest.mark.parametrize("failing_call", ["os.open", "os.pwrite", "os.fsync"])
def test_a_full_disk_leaves_the_write_to_the_caller_and_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing_call: str
) -> None:
    store = DiskStore(tmp_path)

    async def main() -> None:
        writer, results = start_writer(store)
        receive_all(results)
        assert not await writer.save_as(DIGEST, results.digests())

    with monkeypatch.context() as patch:
        patch.setattr(failing_call, Mock(side_effect=OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))))
        asyncio.run(main())

    assert files_of(store) == []


def test_a_failed_attempt_or_a_crash_leaves_no_file(tmp_path: Path) -> None:
    store = DiskStore(tmp_path)

    async def stage(*, is_closed: bool) -> None:
        writer, results = start_writer(store)
        receive_all(results)
        await until(lambda: files_of(store))
        if is_closed:
            writer.close()
            assert not await writer.save_as(DIGEST, results.digests())

    asyncio.run(stage(is_closed=True))
    assert files_of(store) == []

    asyncio.run(stage(is_closed=False))
    assert files_of(DiskStore(tmp_path)) == []

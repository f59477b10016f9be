"""Tests of the state folder's store: writes are atomic, and every disk failure becomes a `StateError`.

A store keeps the acceptor's votes and, by round, commit records, results (the averaged chunks) and snapshots of the
state. Each file is first written as `*.new` and then renamed. Setting a file aside renames it to `*.damaged`.
"""

import asyncio
import errno
import os
import threading
from collections.abc import Callable, Coroutine
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from swarm.chain.run import KEPT_ROUNDS
from swarm.errors import StateError
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import KEPT_SNAPSHOTS, DiskStore, Store
from tests.long import example_count

VECTORS = (np.arange(10, dtype=np.float32), np.zeros(10, np.float32))
DIGEST = bytes(range(32))
"""Names the proposed value to which a round's results belong."""


@pytest.fixture(params=["disk", "memory"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Store:
    return DiskStore(tmp_path / "state") if request.param == "disk" else MemoryStore()


def save_results(store: Store, rounds: range) -> None:
    for round_number in rounds:
        asyncio.run(store.save_results(round_number, DIGEST, [b"abc"]))


def rounds_with_results(store: Store) -> list[int]:
    return [
        number for number in range(4 * KEPT_ROUNDS) if store.load_result(number, DIGEST, offset=0, length=3) == b"abc"
    ]


def test_an_empty_store_holds_nothing(store: Store) -> None:
    assert store.load_acceptor() is None
    assert store.load_record(1) is None
    assert store.load_result(1, DIGEST, offset=0, length=4) is None
    assert store.load_snapshot(0) is None
    assert list(store.snapshots()) == []


def test_what_was_saved_comes_back(store: Store) -> None:
    asyncio.run(store.save_acceptor(b"old votes"))
    asyncio.run(store.save_acceptor(b"new votes"))
    asyncio.run(store.save_record(7, b"record"))
    asyncio.run(store.save_results(7, DIGEST, [b"abc", b"de"]))
    asyncio.run(store.save_snapshot(7, VECTORS))

    assert store.load_acceptor() == b"new votes"
    assert store.load_record(7) == b"record"
    assert store.load_result(7, DIGEST, offset=3, length=2) == b"de"
    assert store.load_result(7, digest=bytes(32), offset=3, length=2) is None
    snapshot = store.load_snapshot(7)
    assert snapshot is not None
    for loaded, saved in zip(snapshot, VECTORS, strict=True):
        np.testing.assert_array_equal(loaded[:], saved, strict=True)


def test_old_results_and_snapshots_are_pruned_but_records_are_kept(store: Store) -> None:
    last = KEPT_ROUNDS + 3

    for round_number in range(1, last + 1):
        asyncio.run(store.save_record(round_number, b"record"))
        asyncio.run(store.save_results(round_number, DIGEST, [b"abc"]))
        asyncio.run(store.save_snapshot(round_number, VECTORS))

    assert list(store.snapshots()) == list(range(last, last - KEPT_SNAPSHOTS, -1))
    assert rounds_with_results(store) == list(range(last - KEPT_ROUNDS, last + 1))
    assert all(store.load_record(round_number) == b"record" for round_number in range(1, last + 1))


def test_results_since_the_newest_snapshot_are_never_pruned(store: Store) -> None:
    last = 3 * KEPT_ROUNDS
    asyncio.run(store.save_snapshot(3, VECTORS))

    save_results(store, range(1, last))
    assert rounds_with_results(store) == list(range(4, last))

    # After a newer snapshot, the next round prunes as usual.
    asyncio.run(store.save_snapshot(last - KEPT_ROUNDS, VECTORS))
    save_results(store, range(last, last + 1))
    assert rounds_with_results(store) == list(range(last - KEPT_ROUNDS, last + 1))


def test_a_file_half_written_by_a_crash_is_never_taken_for_the_real_one(tmp_path: Path) -> None:
    store = DiskStore(tmp_path)
    asyncio.run(store.save_acceptor(b"old"))
    asyncio.run(store.save_snapshot(3, VECTORS))
    for name in ("acceptor.new", "records/000000004.new", "snapshots/000000004.new", "results/000000004-ab.new"):
        (tmp_path / name).write_bytes(b"half")

    reopened = DiskStore(tmp_path)

    assert reopened.load_acceptor() == b"old"
    assert reopened.load_record(4) is None
    assert list(reopened.snapshots()) == [3]

    asyncio.run(reopened.save_acceptor(b"new"))
    assert reopened.load_acceptor() == b"new"
    assert not (tmp_path / "acceptor.new").exists()


WRITES: dict[str, Callable[[DiskStore], Coroutine[None, None, None]]] = {
    "acceptor": lambda store: store.save_acceptor(b"new"),
    "record": lambda store: store.save_record(1, b"new"),
    "results": lambda store: store.save_results(1, DIGEST, [b"new"]),
    "snapshot": lambda store: store.save_snapshot(1, VECTORS),
}


@pytest.mark.parametrize("file_kind", WRITES)
@pytest.mark.parametrize("failing_call", ["os.open", "os.fsync", "pathlib.Path.rename"])
def test_a_full_disk_is_a_state_error_and_the_old_file_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file_kind: str, failing_call: str
) -> None:
    store = DiskStore(tmp_path)
    asyncio.run(store.save_acceptor(b"old"))

    with monkeypatch.context() as patch:
        patch.setattr(failing_call, Mock(side_effect=OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))))
        with pytest.raises(StateError, match="No space left"):
            asyncio.run(WRITES[file_kind](store))

    assert store.load_acceptor() == b"old"
    assert store.load_record(1) is None
    assert list(store.snapshots()) == []


def test_a_device_without_space_is_a_state_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """/dev/full can be opened but refuses every byte, as a full disk does."""
    store = DiskStore(tmp_path)
    # Fix the counter in the name of the next temporary file, and point that name at the device.
    monkeypatch.setattr("swarm.storage.staged_file._WRITES", iter([7]))
    (tmp_path / "acceptor.7.new").symlink_to("/dev/full")

    with pytest.raises(StateError, match="No space left"):
        asyncio.run(store.save_acceptor(b"new"))

    assert store.load_acceptor() is None


@pytest.mark.parametrize("blocked_folder", ["state", "state/records"])
def test_a_folder_that_cannot_be_used_is_a_state_error(tmp_path: Path, blocked_folder: str) -> None:
    (tmp_path / blocked_folder).parent.mkdir(exist_ok=True)
    (tmp_path / blocked_folder).write_text("not a folder")

    with pytest.raises(StateError, match="cannot use the state folder"):
        DiskStore(tmp_path / "state")


def test_a_file_that_cannot_be_read_is_a_state_error(tmp_path: Path) -> None:
    """An unreadable file is not a missing one: this peer must not take itself for one that never voted."""
    store = DiskStore(tmp_path)
    (tmp_path / "acceptor").mkdir()
    (tmp_path / "records" / "000000001").mkdir()

    with pytest.raises(StateError, match="acceptor"):
        store.load_acceptor()
    with pytest.raises(StateError, match="000000001"):
        store.load_record(1)


@settings(max_examples=example_count(60), suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(kept_bytes=st.integers(0, 260), flipped_offset=st.integers(0, 260))
def test_a_damaged_snapshot_is_none_or_vectors_never_an_error(
    tmp_path: Path, kept_bytes: int, flipped_offset: int
) -> None:
    store = DiskStore(tmp_path)
    asyncio.run(store.save_snapshot(1, VECTORS))
    path = tmp_path / "snapshots" / "000000001"
    data = bytearray(path.read_bytes())
    data[flipped_offset % len(data)] ^= 1
    path.write_bytes(data[:kept_bytes])

    snapshot = store.load_snapshot(1)

    assert snapshot is None or all(vector[:].shape == (vector.size,) for vector in snapshot)


def test_a_write_that_was_cancelled_does_not_spoil_the_one_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cancelled write continues in its thread. Here it renames its file while the next write is in progress."""
    store = DiskStore(tmp_path)
    first_is_syncing = threading.Event()
    second_is_syncing = threading.Event()
    first_has_renamed = threading.Event()
    real_fsync = os.fsync
    real_rename = Path.rename

    def fsync(descriptor: int) -> None:
        if not first_is_syncing.is_set():
            first_is_syncing.set()
            assert second_is_syncing.wait(timeout=10)
        elif not second_is_syncing.is_set():
            second_is_syncing.set()
            assert first_has_renamed.wait(timeout=10)
        real_fsync(descriptor)

    def rename(path: Path, target: Path) -> Path:
        try:
            return real_rename(path, target)
        finally:
            first_has_renamed.set()

    monkeypatch.setattr(os, "fsync", fsync)
    monkeypatch.setattr(Path, "rename", rename)

    async def main() -> None:
        first = asyncio.create_task(store.save_acceptor(b"first" * 100))
        await asyncio.to_thread(first_is_syncing.wait, timeout=10)
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        await store.save_acceptor(b"second")

    asyncio.run(main())

    assert store.load_acceptor() == b"second"


def test_a_write_of_records_waits_for_a_cancelled_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = DiskStore(tmp_path)
    first_is_syncing = threading.Event()
    real_fsync = os.fsync

    def fsync(descriptor: int) -> None:
        if not first_is_syncing.is_set():
            first_is_syncing.set()
            threading.Event().wait(0.1)  # time for a second write to overtake this one
        real_fsync(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)

    async def main() -> None:
        first = asyncio.create_task(store.save_records(first=1, records=[b"first" * 100, b"first"]))
        await asyncio.to_thread(first_is_syncing.wait, timeout=10)
        first.cancel()
        await store.save_record(1, b"second")

    asyncio.run(main())

    assert [path.read_bytes() for path in sorted((tmp_path / "records").iterdir())] == [b"second", b"first"]


def test_only_the_newest_set_aside_snapshots_are_kept_but_all_records_are(tmp_path: Path) -> None:
    """Newest means written last, which here are those of rounds 2 and 1."""
    store = DiskStore(tmp_path)

    for modified_s, round_number in enumerate(range(6, 0, -1), start=94):
        asyncio.run(store.save_record(round_number, b"record"))
        asyncio.run(store.save_snapshot(round_number, VECTORS))
        os.utime(tmp_path / "snapshots" / f"{round_number:09d}", (modified_s, modified_s))
        store.set_aside_record(round_number)
        store.set_aside_snapshot(round_number)
    asyncio.run(store.save_snapshot(1, VECTORS))

    assert store.snapshots() == [1]
    assert sorted(os.listdir(tmp_path / "snapshots")) == ["000000001", "000000001.damaged", "000000002.damaged"]
    assert len(os.listdir(tmp_path / "records")) == 6


def test_setting_aside_tolerates_existing_names_and_manual_entries(tmp_path: Path) -> None:
    store = DiskStore(tmp_path)
    (tmp_path / "snapshots" / "mine.damaged").mkdir()

    for _ in range(3):
        asyncio.run(store.save_snapshot(1, VECTORS))
        store.set_aside_snapshot(1)
        store.set_aside_snapshot(1)

    assert sorted(os.listdir(tmp_path / "snapshots")) == ["000000001.damaged", "mine.damaged"]


def test_removing_an_abandoned_chain_spares_its_records_and_all_before_the_fork(tmp_path: Path) -> None:
    store = DiskStore(tmp_path, archive=True)
    for round_number in (1, 2):
        asyncio.run(store.save_record(round_number, b"record"))
        asyncio.run(store.save_results(round_number, b"\xab", [b"means"]))
        asyncio.run(store.save_snapshot(round_number, VECTORS))
    names = store.abandoned_files(1)
    store.set_aside_record(2)
    store.set_aside_snapshot(2)

    for name in names:
        asyncio.run(store.remove_abandoned(name))

    assert os.listdir(tmp_path / "snapshots") == ["000000001"]
    assert os.listdir(tmp_path / "results") == ["000000001-ab"]
    assert sorted(os.listdir(tmp_path / "records")) == ["000000001", "000000002.damaged"]


@pytest.mark.parametrize("name", ["identity.key", "snapshots/000000001", "results/1/../../acceptor", "trainer/local"])
def test_only_files_of_an_abandoned_chain_can_be_removed_by_name(tmp_path: Path, name: str) -> None:
    with pytest.raises(StateError, match="no file of an abandoned chain"):
        asyncio.run(DiskStore(tmp_path).remove_abandoned(name))


def test_results_of_an_abandoned_chain_are_removed(tmp_path: Path) -> None:
    """The run is rolled back from round 901. Results that are only slightly ahead of the last write stay."""
    store = DiskStore(tmp_path)

    for round_number in (900, 901, 12, 11):
        asyncio.run(store.save_results(round_number, b"digest", [b"result"]))

    assert [path.name[:9] for path in sorted((tmp_path / "results").iterdir())] == ["000000011", "000000012"]


def test_zeros_of_a_snapshot_take_no_disk_space(tmp_path: Path) -> None:
    store = DiskStore(tmp_path)
    base_N = np.zeros(2**22, np.float32)
    base_N[2**20 - 1] = -0.0  # equals zero, but must be stored

    asyncio.run(store.save_snapshot(0, (base_N, np.zeros_like(base_N))))

    snapshot = store.load_snapshot(0)
    assert snapshot is not None
    assert [vector[:].tobytes() for vector in snapshot] == [base_N.tobytes(), bytes(base_N.nbytes)]
    allocated_bytes = 512 * (tmp_path / "snapshots" / "000000000").stat().st_blocks
    assert allocated_bytes < base_N.nbytes


def test_opened_snapshot_and_results_stay_readable_after_deletion(tmp_path: Path) -> None:
    """A download or a replay may still be reading when later rounds remove the files."""
    store = DiskStore(tmp_path)
    asyncio.run(store.save_snapshot(1, VECTORS))
    asyncio.run(store.save_results(1, DIGEST, [b"ab", b"c"]))
    snapshot = store.load_snapshot(1)
    results = store.map_results(1, DIGEST)

    for path in (*tmp_path.glob("snapshots/*"), *tmp_path.glob("results/*")):
        path.unlink()

    assert snapshot is not None
    assert np.array_equal(snapshot[0][:], VECTORS[0])
    assert results == b"abc"
    assert store.load_snapshot(1) is None
    assert store.map_results(1, DIGEST) is None


def test_a_snapshot_that_is_older_than_all_others_stays_until_the_next_one(store: Store) -> None:
    store.kept_snapshots = 2

    for saved_round, kept_rounds in ((5, [5]), (6, [6, 5]), (1, [6, 5, 1]), (7, [7, 6])):
        asyncio.run(store.save_snapshot(saved_round, VECTORS))

        assert list(store.snapshots()) == kept_rounds

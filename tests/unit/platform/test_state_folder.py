"""The parts of a state folder work on every system, also while their files are open."""

import asyncio
from pathlib import Path

import numpy as np
import pytest

from swarm import events
from swarm.errors import StateError
from swarm.events.tail import LOG_NAME, older
from swarm.identity.key import Identity
from swarm.node.lifecycle.state_lock import StateLock
from swarm.node.reporting import event_log
from swarm.platform.files import remove_file
from swarm.storage.disk import map_file, replace_files
from swarm.storage.store import DiskStore
from swarm.vector.chunk_store import Backing, ChunkStore


@pytest.fixture
def state(tmp_path: Path) -> Path:
    folder = tmp_path / "Łódź 日本"
    folder.mkdir()
    return folder


def test_a_second_peer_is_refused(state: Path) -> None:
    with StateLock(state), pytest.raises(StateError, match="another peer is using"):
        StateLock(state)


def test_a_new_key_can_be_loaded(state: Path) -> None:
    assert Identity.load_or_make(state / "key").peer_id == Identity.load(state / "key").peer_id


def test_the_event_log_rotates_again_and_again(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_log, "MAX_BYTES", 1)
    log = event_log.EventLog(state, forward=lambda at, event: None)
    for text in ("first", "second", "third"):
        log(events.Note(text=text))
    log._file.close()

    assert b"second" in older(state / LOG_NAME).read_bytes()
    assert b"third" in (state / LOG_NAME).read_bytes()


def test_a_checkpoint_is_pruned_while_it_is_read(state: Path) -> None:
    store = DiskStore(state, kept_snapshots=1)
    base = np.arange(10, dtype=np.float32)
    asyncio.run(store.save_snapshot(1, [base]))
    (opened,) = store.load_snapshot(1)
    for round_number in (2, 3):
        asyncio.run(store.save_snapshot(round_number, [base + 1]))
    assert np.array_equal(opened[:], base)

    del opened
    assert list(store.snapshots()) == [3]


def test_results_are_pruned_while_they_are_mapped(state: Path) -> None:
    path = state / "results"
    replace_files({path: b"means"})
    with map_file(path) as mapped:
        remove_file(path)
        assert mapped == b"means"

    assert not path.exists()


def test_chunks_in_a_file_outlast_its_growth(state: Path) -> None:
    store = ChunkStore(4096, Backing(folder=state))
    chunks = [bytes([number]) * 4096 for number in range(100)]

    assert [store.copy(chunk) for chunk in chunks] == chunks

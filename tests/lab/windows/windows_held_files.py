"""A node goes on while its old files are in use. Python's own `open` holds a file as a virus scanner does."""

import asyncio
from pathlib import Path

import numpy as np
import pytest

from swarm import events
from swarm.errors import StateError
from swarm.events.tail import LOG_NAME, older
from swarm.node.reporting import event_log
from swarm.platform.windows import errors
from swarm.storage.store import DiskStore, result_rounds

DIGEST = bytes(32)


def test_a_held_log_is_rotated_later_and_loses_no_event(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(errors, "HELD_LIMIT_S", 0.1)
    monkeypatch.setattr(event_log, "MAX_BYTES", 1)
    monkeypatch.setattr(event_log, "_RETRY_AFTER_BYTES", 1)
    path = tmp_path / LOG_NAME
    log = event_log.EventLog(tmp_path, lambda at, event: None)

    log(events.Note(text="before"))
    with path.open("rb"):
        log(events.Note(text="held"))
    log(events.Note(text="after"))
    log._file.close()

    def notes_in(file: Path) -> list[str]:
        return [events.decode_line(line).event.text for line in file.read_bytes().splitlines()]

    assert notes_in(older(path)) == ["before", "held"]
    assert notes_in(path) == ["after"]


def test_held_and_mapped_results_are_pruned_later(tmp_path: Path) -> None:
    store = DiskStore(tmp_path)
    store.kept_rounds = 1

    def save(*rounds: int) -> None:
        for number in rounds:
            asyncio.run(store.save_results(number, DIGEST, [b"results"]))

    save(1, 2)
    with min((tmp_path / "results").iterdir()).open("rb"), store.map_results(2, DIGEST) as mapped:
        save(3, 4, 5)
        assert mapped == b"results"
    save(6)

    assert result_rounds(tmp_path) == [6, 5]


def test_held_and_open_snapshots_are_pruned_later(tmp_path: Path) -> None:
    store = DiskStore(tmp_path, kept_snapshots=2)

    def save(*rounds: int) -> None:
        for number in rounds:
            asyncio.run(store.save_snapshot(number, [np.full(2, number, np.float32)]))

    save(1, 2)
    (base_N,) = store.load_snapshot(2)
    with min((tmp_path / "snapshots").iterdir()).open("rb"):
        save(3, 4, 5)
    assert list(base_N[:]) == [2, 2]
    del base_N
    save(6)

    assert store.snapshots() == [6, 5]


def test_a_held_file_of_an_abandoned_chain_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(errors, "HELD_LIMIT_S", 0.1)
    store = DiskStore(tmp_path)
    asyncio.run(store.save_results(2, DIGEST, [b"results"]))
    asyncio.run(store.save_snapshot(2, [np.ones(2, np.float32)]))
    store.set_aside_snapshot(2)
    (snapshot,) = (tmp_path / "snapshots").iterdir()
    snapshot_name, results_name = store.abandoned_files(1)

    with snapshot.open("rb"), pytest.raises(StateError, match=snapshot.name):
        asyncio.run(store.remove_abandoned(snapshot_name))
    asyncio.run(store.remove_abandoned(results_name))

    assert not result_rounds(tmp_path)

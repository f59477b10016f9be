"""Tests that a store keeps evidence within its limits, and that a halt outlasts the process that began it."""

import asyncio
import stat
from pathlib import Path
from unittest.mock import patch

import pytest

from swarm import events
from swarm.errors import StateError
from swarm.round.monitoring.halting import Halting, HaltMarker
from swarm.storage import evidence_folder
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import DiskStore, Store

MARKER = HaltMarker(term=3, round=7, reason="round 7 has two records")
HALTED = events.RunHalted(round=7, reason="round 7 has two records", evidence="fork")


@pytest.fixture(params=["disk", "memory"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Store:
    return DiskStore(tmp_path) if request.param == "disk" else MemoryStore()


def halt(store: Store, log: list[events.AnyEvent]) -> Halting:
    halting = Halting(store, log.append, MARKER.term)
    assert halting.begin("fork", b"proof", MARKER)
    asyncio.run(halting.save_and_report())
    return halting


@pytest.mark.parametrize(("limit", "value"), [("MAX_EVIDENCE_FILES", 2), ("MAX_EVIDENCE_BYTES", 25)])
def test_the_oldest_evidence_makes_room_unless_it_has_halted_the_peer(store: Store, limit: str, value: int) -> None:
    halt(store, [])

    with patch.object(evidence_folder, limit, value):
        for name in ("mean-1", "mean-2", "mean-3", "fork"):
            asyncio.run(store.save_evidence(name, bytes(10)))

    assert store.evidence_names() == ["fork", "mean-2", "mean-3"]
    assert store.load_evidence("fork") == b"proof"
    assert store.load_evidence("mean-1") is None


@pytest.mark.parametrize("name", ["", "../acceptor", "fork.halt", "a" * 201])
def test_a_name_that_is_no_plain_file_name_is_refused(store: Store, name: str) -> None:
    with pytest.raises(ValueError, match="is no name for evidence"):
        asyncio.run(store.save_evidence(name, b"proof"))


def test_only_the_owner_can_read_evidence(tmp_path: Path) -> None:
    asyncio.run(DiskStore(tmp_path).save_evidence("mean", b"parts of updates"))

    assert stat.S_IMODE((tmp_path / "evidence" / "mean").stat().st_mode) == 0o600


def test_a_halt_outlasts_its_process_but_not_its_term(store: Store) -> None:
    log: list[events.AnyEvent] = []
    halt(store, log)

    assert log == [HALTED]
    assert Halting(store, log.append, MARKER.term).evidence_name == "fork"
    assert Halting(store, log.append, MARKER.term + 1).evidence_name is None


def test_moving_the_evidence_away_ends_the_halt_for_good(tmp_path: Path) -> None:
    log: list[events.AnyEvent] = []
    halting = halt(DiskStore(tmp_path), log)

    (tmp_path / "evidence" / "fork").rename(tmp_path / "fork")
    asyncio.run(halting.review())

    assert log == [HALTED, events.HaltEnded(reason="its evidence was moved away")]
    assert not halting.begin("fork", b"proof", MARKER)
    assert Halting(DiskStore(tmp_path), log.append, MARKER.term).evidence_name is None


def test_a_peer_with_a_full_disk_halts_and_saves_its_evidence_later(store: Store) -> None:
    log: list[events.AnyEvent] = []
    with patch.object(store, "save_halt", side_effect=StateError("no space")):
        halting = halt(store, log)
        asyncio.run(halting.review())
    assert halting.evidence_name == "fork"
    assert "the disk refuses the evidence" in repr(log[-1])

    asyncio.run(halting.review())

    assert store.load_evidence("fork") == b"proof"


def test_a_peer_with_a_damaged_marker_refuses_to_start(tmp_path: Path) -> None:
    halt(DiskStore(tmp_path), [])
    (tmp_path / "evidence" / "fork.halt").write_bytes(b"\xff{")

    with pytest.raises(StateError, match="move both files away"):
        Halting(DiskStore(tmp_path), print, MARKER.term)

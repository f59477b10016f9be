"""Tests a real voter that returns to its run, from a backup of its state folder and from its machine's suspend.

The tests share the peers ada and bo, and each starts and ends cy. logind and the desktop are mocks on a private D-Bus.
A running peer holds two things on that bus: an inhibitor, which keeps the desktop from sleeping when it is idle, and a
lock from logind, which delays a suspend until the peer has left the run.
"""

import shutil
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.mock_bus import KDE, MockBus
from tests.processes.commands import (
    STAND_IN_TRAINER,
    assert_same_states,
    descendants,
    run_json,
    wait_for,
    wait_until_ended,
)
from tests.processes.conftest import Fleet
from tests.processes.starting import start_peer


@pytest.fixture
def fleet(shared_fleet: Fleet) -> Fleet:
    """The shared fleet with only stand-in trainers. This fixture starts none of its peers."""
    shared_fleet.stand_ins = ("ada", "bo", "cy")
    return shared_fleet


def test_a_restored_peer_records_its_gap_and_takes_part_again(fleet: Fleet, tmp_path: Path) -> None:
    state = fleet.start_all()["cy"].state
    assert fleet["cy"].end(signal.SIGINT) == 0
    backup = Path(shutil.copytree(state, tmp_path / "backup"))
    lost = fleet.start_all()["cy"]
    lost.wait_for_round(lost.round + 2)
    assert lost.end(signal.SIGINT) == 0
    assert not lost.events_of(events.LedgerGapRecorded)

    shutil.rmtree(state)
    backup.rename(state)
    cy = fleet.start_all()["cy"]
    cy.wait_for_round(cy.round + 1)
    assert cy.end(signal.SIGINT) == 0

    assert len(cy.events_of(events.LedgerGapRecorded)) == 1
    assert "this state folder is an older copy" in cy.output
    assert_same_states(cy, fleet["ada"], fleet["bo"])
    assert not [event for peer in fleet.peers.values() for event in peer.events_of(events.LedgerForked)]
    assert run_json("audit", "verify", state)["verdict"].endswith("with a gap")
    assert run_json("audit", "verify", state, "--notary", fleet["bo"].state)["verdict"].endswith("with a gap")
    assert run_json("status", "--state", state)["peers"][0]["ledger_gaps"] == 1


def test_a_voter_leaves_before_a_suspend_and_returns_after_it(
    fleet: Fleet, short_folder: Path, cleanup: ExitStack
) -> None:
    bus = cleanup.enter_context(MockBus(short_folder))
    bus.owners[KDE] = ":1.2"  # KDE's power manager is running
    options = (*fleet.credentials.of("cy").options(), "--join", fleet.bootstrap.start(), *STAND_IN_TRAINER)
    cy = start_peer(cleanup, fleet.folder / "cy", *options, environment=bus.environment)
    fleet.peers["cy"] = cy
    fleet.start_all()
    wait_for("the vote of cy", lambda: cy.id in cy.events_of(events.VotersChanged)[-1].voters)
    assert len(bus.inhibitors) == 1
    assert len(bus.locks) == 1
    subprocesses = descendants(cy.pid)

    # Before the suspend, cy hands over its vote, ends its trainer and node, and lets the machine sleep.
    bus.prepare_for("Sleep", begins=True)
    wait_for("the pause", lambda: "resting while this machine sleeps" in cy.stdout)
    wait_until_ended(subprocesses)
    wait_for("the release of lock and inhibitor", lambda: not bus.locks and not bus.inhibitors)
    assert "other peers vote from now on" in cy.stdout
    fleet.wait_for_rounds_without_cy()

    # After the resume it trains again.
    bus.prepare_for("Sleep", begins=False)
    wait_for("a counted round after the resume", lambda: len(cy.events_of(events.FirstCounted)) == 2)
    assert len(bus.inhibitors) == 1
    assert len(bus.locks) == 1

    # A killed peer does not keep the machine awake.
    cy.end(signal.SIGKILL)
    wait_for("the release of lock and inhibitor", lambda: not bus.locks and not bus.inhibitors)

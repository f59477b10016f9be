"""Tests a real voter on a machine that suspends and resumes. logind and the desktop are mocks on a private D-Bus.

A running peer holds two things on that bus: an inhibitor, which keeps the desktop from sleeping when it is idle, and a
lock from logind, which delays a suspend until the peer has left the run.
"""

import signal
from contextlib import ExitStack
from pathlib import Path

from swarm import events
from tests.mock_bus import KDE, MockBus
from tests.processes.commands import STAND_IN_TRAINER, descendants, wait_for, wait_until_ended
from tests.processes.conftest import Bootstrap, Fleet
from tests.processes.credentials import Credentials
from tests.processes.starting import start_peer


def test_a_voter_leaves_before_a_suspend_and_returns_after_it(
    credentials: Credentials, bootstrap: Bootstrap, tmp_path: Path, short_folder: Path, cleanup: ExitStack
) -> None:
    fleet = Fleet(credentials, bootstrap, tmp_path, stand_ins=("ada", "bo"))
    cleanup.callback(fleet.end)
    bus = cleanup.enter_context(MockBus(short_folder))
    bus.owners[KDE] = ":1.2"  # KDE's power manager is running
    options = (*credentials.of("cy").options(), "--join", bootstrap.start(), *STAND_IN_TRAINER)
    cy = start_peer(cleanup, tmp_path / "cy", *options, environment=bus.environment)
    fleet.peers["cy"] = cy
    fleet.start_all()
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

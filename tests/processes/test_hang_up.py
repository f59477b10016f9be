"""Tests that a peer or bootstrap node stops cleanly when its terminal is closed, as when an SSH connection drops."""

import os
import pty
import signal
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path

import pytest

from swarm import events
from tests.processes.commands import STAND_IN_TRAINER, Peer, run_in_process, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.founded_run import FoundedRun

EN_DASH = "\u2013"


def assert_stops_on_hang_up(state: Path, subcommand: str, *options: object, after: type[events.Event]) -> None:
    """Start a command in a terminal, close that once the event `after` has happened, and check for a clean stop."""
    controller, terminal = pty.openpty()
    os.set_blocking(controller, False)
    with ExitStack() as stack:
        stack.callback(os.close, terminal)
        peer = Peer(state, *options, "--listen", LOOPBACK, subcommand=subcommand, terminal_fd=terminal)
        stack.callback(peer.kill)

        def has_happened() -> bool:
            with suppress(BlockingIOError):
                os.read(controller, 65_536)  # a full terminal would block the peer
            assert peer.is_running
            return bool(peer.events_of(after))

        wait_for(after.__name__, has_happened)
        os.close(controller)
        os.killpg(peer.pid, signal.SIGHUP)  # a shell passes the hang-up on to all processes of its job

        assert peer.end() == 0
        assert peer.events_of(events.NodeStopped)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FoundedRun]:
    """A run whose server has stopped cleanly after a hang-up, and runs again on the same state folder."""
    with ExitStack() as cleanup:
        run = FoundedRun(tmp_path_factory.mktemp("run"), cleanup)
        assert_stops_on_hang_up(
            run.folder / "server", "bootstrap", "--charter", run.charter, after=events.VotersChanged
        )
        run.bootstrap()
        yield run


def test_bootstrap_node_survives_a_hangup_and_its_invite_works_as_an_address(run: FoundedRun) -> None:
    # Commands accept an invite that a line break has split in two.
    split_invite = (run.invite[:60], run.invite[60:])
    watch = run_in_process("watch", "--once", *split_invite)
    assert watch.stdout.startswith("x · round"), watch.stderr  # the run's name is "x"
    assert "\nWaiting for the first round · Tokens 0 (" in watch.stdout
    assert run_json("invite", "--charter", run.charter, "--address", *split_invite)["invite"] == run.invite


def test_a_peer_waits_for_its_working_hours_and_can_be_stopped_meanwhile(run: FoundedRun) -> None:
    hour = datetime.now().hour
    later_hours = f"{(hour + 3) % 24} {EN_DASH} {(hour + 5) % 24}"

    waiting_peer = run.join("bo", "--no-trainer", "--hours", later_hours)

    wait_for("the pause", lambda: "resting until" in waiting_peer.stdout)
    assert waiting_peer.end(signal.SIGINT) == 0, waiting_peer.stderr


def test_a_closed_terminal_stops_a_peer_cleanly(run: FoundedRun) -> None:
    """This adds tokens to the run, so it comes last."""
    options = (run.invite, "--yes", "--data", run.data, *STAND_IN_TRAINER)

    assert_stops_on_hang_up(run.folder / "ada", "join", *options, after=events.FirstCounted)

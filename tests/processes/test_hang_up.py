"""A peer or a bootstrap node whose terminal is closed, as when an SSH connection drops, stops as after Ctrl+C."""

import os
import pty
import signal
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path

from swarm import events
from tests.processes.commands import STAND_IN_TRAINER, Peer, run_in_process, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.founded_run import FoundedRun


def close_terminal_after(kind: type[events.Event], state: Path, command: str, *words: object) -> Peer:
    """Starts a command in a terminal, and closes that once the event has happened."""

    def has_happened() -> bool:
        with suppress(BlockingIOError):
            os.read(controller, 65_536)  # a full terminal would block the peer
        assert peer.is_running
        return bool(peer.events_of(kind))

    controller, terminal = pty.openpty()
    os.set_blocking(controller, False)
    with ExitStack() as stack:
        stack.callback(os.close, terminal)
        peer = Peer(state, *words, "--listen", LOOPBACK, subcommand=command, terminal_fd=terminal)
        stack.callback(peer.kill)
        wait_for(kind.__name__, has_happened)
        os.close(controller)
        os.killpg(peer.pid, signal.SIGHUP)  # a shell passes the hang-up on to all processes of its job
        assert peer.end() == 0
        assert peer.events_of(events.NodeStopped)
    return peer


def test_a_closed_terminal_stops_a_peer_cleanly(tmp_path: Path) -> None:
    with ExitStack() as stack:
        run = FoundedRun(tmp_path, stack)
        run.bootstrap("--plain")
        argv = (run.invite, "--yes", "--data", tmp_path / "data", *STAND_IN_TRAINER)
        close_terminal_after(events.FirstCounted, tmp_path / "ada", "join", *argv)


def test_bootstrap_node_survives_a_hangup_and_its_invite_works_as_an_address(tmp_path: Path) -> None:
    charter = tmp_path / "run" / "charter.toml"
    with ExitStack() as stack:
        run = FoundedRun(tmp_path, stack)
        close_terminal_after(events.VotersChanged, tmp_path / "server", "bootstrap", "--charter", charter)
        run.bootstrap()
        halves = run.invite[:60], run.invite[60:]
        watched = run_in_process("watch", "--once", *halves)
        assert watched.stdout.startswith("x · round"), watched.stderr
        assert "\nWaiting · Tokens 0 (" in watched.stdout, "the figures of the page"
        assert run_json("invite", "--charter", charter, "--address", *halves)["invite"] == run.invite

        hour = datetime.now().hour
        paused = run.join("ada", "--no-trainer", "--hours", f"{(hour + 3) % 24} \u2013 {(hour + 5) % 24}")
        wait_for("the rest", lambda: "resting until" in paused.stdout)
        assert paused.end(signal.SIGINT) == 0, paused.stderr

"""Tests real peers and commands on an installation without hivemind, which only dials out, as on Windows."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.processes.commands import (
    COMMAND,
    STAND_IN_TRAINER,
    Peer,
    assert_same_states,
    command_line,
    descendants,
)
from tests.processes.founded_run import FoundedRun


@pytest.fixture
def without_hivemind(tmp_path: Path) -> tuple[str, ...]:
    """The command `tapestry`, in all of whose processes hivemind can be neither found nor imported."""
    site = tmp_path / "site-packages"  # The sandboxes let a folder of this name be read.
    site.mkdir()
    (site / "sitecustomize.py").write_text("import sys\nsys.modules['hivemind'] = None\n", encoding="utf-8")
    return ("env", f"PYTHONPATH={site}", *COMMAND)


@pytest.fixture
def run(cleanup: ExitStack, tmp_path: Path) -> FoundedRun:
    return FoundedRun(tmp_path, cleanup, "--sequence-length", 32, "--round-seconds", 1, "--keep-training")


def start_volunteer(cleanup: ExitStack, run: FoundedRun, name: str, command: tuple[str, ...]) -> Peer:
    options = ("--data", run.data, *STAND_IN_TRAINER)
    peer = Peer(run.folder / name, run.invite, *options, command=command, subcommand="join")
    cleanup.callback(peer.kill)
    return peer


def test_a_peer_without_hivemind_commits_rounds(
    cleanup: ExitStack, run: FoundedRun, without_hivemind: tuple[str, ...]
) -> None:
    server = run.bootstrap()
    ada = start_volunteer(cleanup, run, "ada", without_hivemind)

    ada.wait_for_own_update(after_round=1)

    assert_same_states(server, ada)
    assert not any("p2pd" in command_line(pid) for pid in descendants(ada.pid))
    assert ada.events_of(events.Reachable)[-1].relays == (server.id,)

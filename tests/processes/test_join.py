"""Tests `tapestry join` with real processes: from an invite to a counted update, and daily use after that."""

import os
import re
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from swarm.net.invite import Invite, decode, encode
from tests.processes.commands import (
    STAND_IN_TRAINER,
    Peer,
    descendants,
    is_alive,
    run_as_process,
    run_in_process,
    wait_for,
)
from tests.processes.conftest import LOOPBACK, Bootstrap, Fleet
from tests.processes.credentials import Credentials, write_labelled_text
from tests.processes.starting import start_join


class RunWithVolunteers:
    """A run of members that also admits volunteers, and a data folder for a volunteer."""

    def __init__(self, folder: Path) -> None:
        credentials = Credentials(folder / "credentials", admission="mixed", genesis=("ada",))
        self.bootstrap = Bootstrap(credentials, folder / "bootstrap")
        self.fleet = Fleet(credentials, self.bootstrap, folder / "fleet", stand_ins=("ada",))
        self.data = write_labelled_text(folder / "data", "volunteer")
        self.invite = encode(Invite(credentials.run_id, (self.bootstrap.start(),)))


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunWithVolunteers]:
    """The run after the first round of the member's peer ada, which keeps training."""
    run = RunWithVolunteers(tmp_path_factory.mktemp("open"))
    try:
        run.fleet.start("ada").wait_for_round(1)
        yield run
    finally:
        run.fleet.end()
        run.bootstrap.kill()


def rounds_contributed(peer: Peer) -> int:
    """Return the total of counted rounds that a peer has printed at its end."""
    return int(re.findall(r"given so far: (\d+) rounds? counted", peer.stdout)[-1])


def suspend_for_four_rounds(peer: Peer, other_peer: Peer) -> None:
    """Stop all processes of a peer, as closing a laptop does, until another peer has committed four more rounds."""
    pids = [peer.pid, *descendants(peer.pid)]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    other_peer.wait_for_round(other_peer.round + 4)
    for pid in reversed(pids):
        os.kill(pid, signal.SIGCONT)


def check_pause_and_sleep(peer: Peer, ada: Peer) -> None:
    """Check that a paused peer frees the machine, and that it trains again after the pause and after a sleep."""
    trainer_pid = peer.child("stand_in.py")

    # `pause` ends the trainer, but the command keeps running.
    pause = run_in_process("pause", "--state", peer.state)
    assert pause.returncode == 0, pause.stderr
    assert not is_alive(trainer_pid)
    wait_for("the message", lambda: "paused: this machine is free" in peer.stdout)
    assert peer.is_running

    # `resume` starts it again, and fails if it is not paused.
    assert run_in_process("resume", "--state", peer.state).returncode == 0
    assert run_in_process("resume", "--state", peer.state).returncode == 1
    wait_for("a counted update after the pause", lambda: len(peer.events_of(events.FirstCounted)) == 2)

    # It also comes back by itself after its machine has slept.
    suspend_for_four_rounds(peer, ada)
    peer.wait_for_own_update(after_round=ada.round)


def test_an_invite_leads_to_counted_updates_across_restarts_and_pauses(
    run: RunWithVolunteers, cleanup: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    # The stand-in is an own loop, for which a host needs the run's id.
    by_host = (f"127.0.0.1:{run.bootstrap.port}", "--run-id", decode(run.invite).run_id)
    state = tmp_path / "state"
    first_start = start_join(cleanup, state, run.invite, "--data", run.data, *STAND_IN_TRAINER)
    first_start.wait_for(events.FirstCounted)

    # A second start is refused while the peer is running, also if it names the run by its server's multiaddr.
    duplicate = run_in_process("join", run.bootstrap.start(), "--data", run.data, "--state", state)
    assert duplicate.returncode == 1
    assert "takes part in this run already" in duplicate.stderr
    assert first_start.end(signal.SIGINT) == 0
    assert "country (DE)" in first_start.stdout
    assert rounds_contributed(first_start) >= 1

    # After a restart it adds to its earlier contribution. The server's host and port do as well as the invite.
    second_start = start_join(cleanup, state, *by_host, "--data", run.data, *STAND_IN_TRAINER)
    second_start.wait_for(events.FirstCounted)
    check_pause_and_sleep(second_start, run.fleet["ada"])
    assert second_start.end(signal.SIGTERM) == 0
    assert "Its fingerprint is" in second_start.stdout
    assert rounds_contributed(second_start) > rounds_contributed(first_start)

    # Without the bootstrap node it still gets in, through the peers that it has met. A stranger does not.
    run.bootstrap.kill()
    third_start = start_join(cleanup, state, *by_host, "--data", run.data, *STAND_IN_TRAINER)
    third_start.wait_for(events.StateReady)
    stranger = run_as_process(
        "join", run.invite, "--data", run.data, "--state", tmp_path / "other", "--listen", LOOPBACK
    )
    assert stranger.returncode == 1
    assert "nobody answers at" in stranger.stderr

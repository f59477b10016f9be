"""`tapestry join` with real processes: from an invite to a counted update, and daily use after that."""

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarm import events
from swarm.net.invite import Invite, encode
from tests.processes.commands import STAND_IN_TRAINER, Peer, descendants, is_alive, run_as_process, wait_for
from tests.processes.conftest import LOOPBACK, Bootstrap, Fleet
from tests.processes.credentials import Credentials, write_labelled_text


class Open:
    """A run that admits volunteers, with two members' peers at work."""

    def __init__(self, folder: Path) -> None:
        self.credentials = Credentials(folder / "papers", admission="mixed")
        self.bootstrap = Bootstrap(self.credentials, folder / "bootstrap")
        self.fleet = Fleet(self.credentials, self.bootstrap, folder / "crew", stand_ins=("ada", "bo"))
        self.data = write_labelled_text(folder / "data", "volunteer")
        self.invite = encode(Invite(self.credentials.run_id, (self.bootstrap.start(),)))

    def join(self, state: Path, *words: object) -> Peer:
        return Peer(state, self.invite, "--data", self.data, "--listen", LOOPBACK, *words, subcommand="join")


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Open]:
    run = Open(tmp_path_factory.mktemp("open"))
    try:
        for name in ("ada", "bo"):
            run.fleet.start(name)
        run.fleet["ada"].wait_for_round(3)
        yield run
    finally:
        run.fleet.end()
        run.bootstrap.kill()


def test_an_invite_leads_to_a_counted_update(run: Open, tmp_path: Path) -> None:
    newcomer = run.join(tmp_path / "state", *STAND_IN_TRAINER)
    try:
        newcomer.wait_for(events.FirstCounted)
        refused = run_as_process("join", run.invite, "--data", run.data, "--state", tmp_path / "state")
        assert refused.returncode == 1
        assert "takes part in this run already" in refused.stderr
        assert newcomer.end(signal.SIGINT) == 0
        assert "country (DE)" in newcomer.stdout
        before = rounds_given(newcomer)
        newcomer = run.join(tmp_path / "state", *STAND_IN_TRAINER)
        newcomer.wait_for(events.FirstCounted)
        assert newcomer.end(signal.SIGTERM) == 0
        assert rounds_given(newcomer) > before >= 1
        run.bootstrap.kill()
        newcomer = run.join(tmp_path / "state", *STAND_IN_TRAINER)
        newcomer.wait_for(events.StateReady)  # through the peers that it met before the restart
        stranger = run_as_process(
            "join", run.invite, "--data", run.data, "--state", tmp_path / "other", "--listen", LOOPBACK
        )
        assert stranger.returncode == 1
        assert "nobody answers at" in stranger.stderr
    finally:
        newcomer.kill()
        run.bootstrap.start()


def rounds_given(peer: Peer) -> int:
    """The number that the peer prints at its end."""
    return int(re.findall(r"given so far: (\d+) rounds? counted", peer.stdout)[-1])


def test_a_paused_peer_frees_the_machine_and_one_that_slept_comes_back(run: Open, tmp_path: Path) -> None:
    state = tmp_path / "state"
    peer = run.join(state)
    try:
        peer.wait_for(events.FirstCounted)
        trainer = peer.child("peers.training.trainer")
        paused = run_as_process("pause", "--state", state)
        assert paused.returncode == 0, paused.stderr
        assert not is_alive(trainer)
        wait_for("the screen", lambda: "paused: this machine is free" in peer.stdout)
        assert peer.is_running
        assert run_as_process("resume", "--state", state).returncode == 0
        assert run_as_process("resume", "--state", state).returncode == 1
        wait_for("its first round", lambda: len(peer.events_of(events.FirstCounted)) == 2)
        _sleep_through_rounds(peer, run.fleet["ada"])
        woken_at = run.fleet["ada"].round
        peer.wait_for(events.RoundCommitted, lambda event: event.round > woken_at and peer.id in event.contributors)
        assert peer.end(signal.SIGINT) == 0
    finally:
        peer.kill()


def _sleep_through_rounds(peer: Peer, other: Peer) -> None:
    """Stops all processes of the peer, as when a lid is closed."""
    everything = [peer.pid, *descendants(peer.pid)]
    for pid in everything:
        os.kill(pid, signal.SIGSTOP)
    other.wait_for_round(other.round + 4)
    for pid in reversed(everything):
        os.kill(pid, signal.SIGCONT)

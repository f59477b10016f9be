"""Tests that a real peer comes back after being stopped or killed, and that an observer can follow its run.

The `fleet` fixture has the running peers ada, bo and cy. Only cy has the built-in trainer, so the faults hit cy.
"""

import os
import re
import signal
from contextlib import closing
from pathlib import Path

import msgspec

from swarm import events
from swarm.net import wire
from swarm.storage.best_round import read_best_round
from swarm.storage.kept_bases import read_kept_bases
from swarm.storage.past_rounds import restorable_rounds
from swarm.storage.store import KEPT_SNAPSHOTS
from swarm.telemetry.view import View
from tests.lab.screens.swarm import Dashboard, observer_credentials
from tests.processes.commands import (
    PEER_SUBPROCESSES,
    STAND_IN_TRAINER,
    Peer,
    Terminal,
    assert_same_states,
    command_line,
    descendants,
    wait_for,
    wait_until_ended,
)
from tests.processes.conftest import Fleet

CTRL_C = "\x03"


def is_complete(view: View) -> bool:
    """Return whether a dashboard has the figures of three peers, a verified round, and traffic between regions."""
    reporting = [row for row in view.peers if row.isolation and row.loss is not None and row.sent_bytes]
    verified = [row for row in view.rounds if row.verified and row.votes is not None and row.seconds is not None]
    return len(reporting) == 3 and bool(verified) and bool(view.links.names) and view.totals.across_bytes > 0


def kill_supervisor(peer: Peer) -> None:
    """Kill only the peer's top process, and wait until its node, trainer and daemon have ended by themselves."""
    subprocesses = descendants(peer.pid)
    peer.process.kill()
    assert peer.end() == -signal.SIGKILL
    wait_until_ended(subprocesses)


def files_by_round(folder: Path) -> list[Path]:
    """Return the files that are named by a round, oldest first, without any that a kill has left half written."""
    return sorted(path for path in folder.iterdir() if path.name.isdecimal())


def remembered_peers(peer: Peer) -> set[str]:
    """Return the ids of the peers whose addresses this peer has saved in its state folder."""
    path = peer.state / "addresses"
    if not path.exists():
        return set()
    announcements = msgspec.msgpack.decode(path.read_bytes())["announcements"]
    return {wire.decode(announcement, wire.Sealed).author for announcement in announcements}


def daemon_socket_folder(peer: Peer) -> Path:
    """Return the folder in which the libp2p daemon of a running peer has its control socket."""
    command_lines = "\n".join(command_line(pid) for pid in descendants(peer.pid))
    (folder,) = set(re.findall(r"-listen=/unix(\S+)/control\.sock", command_lines))
    return Path(folder)


def test_observer_sees_verified_rounds_without_being_a_peer(fleet: Fleet, tmp_path: Path) -> None:
    observer = observer_credentials(fleet.credentials, tmp_path)

    with closing(Dashboard(fleet.bootstrap.start(), *observer.options())) as dashboard:
        wait_for("figures of all three and a verified round", lambda: is_complete(dashboard.view()))
        view = dashboard.view()

    assert not any(row.states_differ for row in view.rounds)
    assert {row.region for row in view.peers} == {"eu", "asia"}
    assert len(view.peers) == 3
    assert any(entry["kind"] == "observed" for entry in fleet["ada"].ledger())
    for name in ("ada", "bo", "cy"):
        assert not fleet[name].events_of(events.FrameRefused)


def test_stopped_node_catches_up_while_the_others_continue(fleet: Fleet) -> None:
    cy = fleet["cy"]
    node_pid = cy.child("swarm.node")

    os.kill(node_pid, signal.SIGSTOP)
    try:
        stopped_round = cy.round
        for name in ("ada", "bo"):
            fleet[name].wait_for_round(stopped_round + 3)
    finally:
        os.kill(node_pid, signal.SIGCONT)

    cy.wait_for(events.CaughtUp, lambda event: event.to_round > stopped_round)
    cy.wait_for_own_update(after_round=stopped_round + 1)
    assert_same_states(fleet["ada"], fleet["bo"], cy)


def test_killed_peer_rejoins_through_known_peers_when_the_bootstrap_node_is_dead(fleet: Fleet) -> None:
    """Its newest snapshot is damaged too, so it must rebuild its state from the one before and the rounds since."""
    bootstrap_address = fleet.bootstrap.start()
    cy = fleet["cy"]
    cy_id = cy.id
    cy.wait_for(events.CheckpointSaved, lambda event: event.round > 1)
    wait_for("the addresses of the two others", lambda: remembered_peers(cy) >= {fleet["ada"].id, fleet["bo"].id})
    old_socket_folder = daemon_socket_folder(cy)
    assert old_socket_folder.exists()

    # Kill the bootstrap node and cy, and cut off the end of cy's newest snapshot.
    fleet.bootstrap.kill()
    kill_supervisor(cy)
    snapshots = files_by_round(cy.state / "snapshots")
    kept_for_withdrawal = {base.snapshot for base in read_kept_bases(cy.state)}
    best = read_best_round(cy.state)
    kept_for_best = None if best is None else restorable_rounds(cy.state).get(best.round)
    others = [path for path in snapshots if int(path.name) not in {*kept_for_withdrawal, kept_for_best}]
    assert len(snapshots) >= KEPT_SNAPSHOTS
    assert len(others) <= KEPT_SNAPSHOTS + 1, "one more exists until the oldest is removed"
    last_committed_round = int(files_by_round(cy.state / "records")[-1].name)
    newest_snapshot = snapshots[-1]
    newest_snapshot.write_bytes(newest_snapshot.read_bytes()[:-1000])

    restarted = fleet.start("cy", join=bootstrap_address)
    ready = restarted.wait_for(events.StateReady)

    assert restarted.id == cy_id
    assert ready.round >= last_committed_round
    notes = " | ".join(note.text for note in restarted.events_of(events.Note))
    assert f"cannot reach {bootstrap_address}: entering through" in notes
    assert f"snapshot of round {int(newest_snapshot.name)} is damaged" in notes
    assert not old_socket_folder.exists(), "the restart must remove what the killed daemon left behind"
    restarted.wait_for_own_update()


def test_killing_the_supervisor_ends_all_children_and_the_same_command_resumes(fleet: Fleet) -> None:
    cy = fleet["cy"]
    command_lines = [command_line(pid) for pid in descendants(cy.pid)]
    for name in PEER_SUBPROCESSES:
        assert any(name in line for line in command_lines)
    round_before_kill = cy.round
    cy_id = cy.id
    first_record = cy.state / "records" / f"{1:09d}"
    first_record_written_ns = first_record.stat().st_mtime_ns

    kill_supervisor(cy)
    fleet.wait_for_rounds_without_cy()

    # Restarted in a terminal, it is the same peer, has lost no round, and shows its status line.
    terminal = Terminal()
    restarted = fleet.start("cy", terminal_fd=terminal.fd)
    restarted.wait_for_own_update()
    assert restarted.id == cy_id
    assert restarted.events_of(events.StateReady)[0].round >= round_before_kill
    status_line = r"(?s)3 peers · loss \d\.\d+ · [\d,]+ tokens/s.*given so far"
    wait_for("the status line", lambda: re.search(status_line, terminal.text) is not None)

    # Ctrl+C reaches every process of the terminal. The peer stops cleanly and says what it has saved.
    terminal.type(CTRL_C)
    assert restarted.end() == 0, terminal.text
    terminal.close()
    stopped = restarted.events_of(events.NodeStopped)[-1]
    assert stopped.round == restarted.round
    assert str(restarted.state) in stopped.saved
    assert f"saved {stopped.saved}" in terminal.text
    assert f"Shared Base of round {stopped.round}" in terminal.text
    assert "Traceback" not in terminal.text

    # The next start resumes from what was saved.
    resumed = fleet.start("cy", *STAND_IN_TRAINER)
    fleet.start_all()
    (ready,) = resumed.events_of(events.StateReady)
    assert ready.round >= stopped.round
    assert first_record.stat().st_mtime_ns == first_record_written_ns, "it must not download its records again"
    resumed.kill()  # other tests expect cy to have the built-in trainer

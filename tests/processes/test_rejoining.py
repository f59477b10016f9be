"""Tests three real peers with an observer, and peers that come back after being stopped or killed."""

import os
import re
import signal
from pathlib import Path

import msgspec

from swarm import events
from swarm.net import wire
from swarm.storage.store import KEPT_SNAPSHOTS
from tests.lab.screens.swarm import Dashboard, observer_credentials
from tests.processes.commands import (
    PEER_SUBPROCESSES,
    STAND_IN_TRAINER,
    Peer,
    Terminal,
    command_line,
    descendants,
    digests_by_round,
    is_alive,
    wait_for,
)
from tests.processes.conftest import Fleet


def test_observer_sees_verified_rounds_without_being_a_peer(fleet: Fleet, tmp_path: Path) -> None:
    credentials = observer_credentials(fleet.credentials, tmp_path)
    shown = Dashboard(fleet.bootstrap.start(), *credentials.options())
    try:

        def has_everything() -> bool:
            seen = shown.view()
            reported = [row for row in seen.peers if row.isolation and row.loss is not None and row.sent_bytes]
            verified = [
                row for row in seen.rounds if row.verified and row.votes is not None and row.seconds is not None
            ]
            return len(reported) == 3 and bool(verified) and bool(seen.links.names) and seen.totals.across_bytes > 0

        wait_for("figures of all three and a verified round", has_everything)
        seen = shown.view()
        assert not any(row.states_differ for row in seen.rounds)
        assert {row.region for row in seen.peers} == {"eu", "asia"}
        assert len(seen.peers) == 3
        assert any(line["kind"] == "observed" for line in fleet["ada"].ledger())
        assert not any(peer.events_of(events.FrameRefused) for peer in (fleet["ada"], fleet["bo"], fleet["cy"]))
    finally:
        shown.close()


def test_stopped_node_catches_up_while_the_others_continue(fleet: Fleet) -> None:
    node = fleet["cy"].child("swarm.node")
    os.kill(node, signal.SIGSTOP)
    try:
        stopped_at = fleet["cy"].round
        for name in ("ada", "bo"):
            fleet[name].wait_for_round(stopped_at + 3)
    finally:
        os.kill(node, signal.SIGCONT)
    fleet["cy"].wait_for(events.CaughtUp, lambda event: event.to_round > stopped_at)
    fleet["cy"].wait_for(
        events.RoundCommitted,
        lambda event: event.round > stopped_at + 1 and fleet["cy"].id in event.contributors,
    )
    digests = digests_by_round(*(fleet[name] for name in ("ada", "bo", "cy")))
    assert all(len(each) == 1 for each in digests.values()), digests


def test_killed_peer_rejoins_through_known_peers_when_the_bootstrap_node_is_dead(fleet: Fleet) -> None:
    """One checkpoint is torn, too. The one before it, and the results since, lead to the same round."""
    dead = fleet.bootstrap.start()
    peer = fleet["cy"]
    identity = fleet["cy"].id
    peer.wait_for(events.CheckpointSaved, lambda event: event.round > 1)
    wait_for("the addresses of two others", lambda: _remembered(peer) >= {fleet["ada"].id, fleet["bo"].id})
    sockets = _socket_folder(peer)
    fleet.bootstrap.kill()
    family = descendants(peer.pid)
    peer.process.kill()
    assert peer.end() == -signal.SIGKILL
    wait_for("the end of node, trainer and daemon", lambda: not any(is_alive(pid) for pid in family))
    snapshots = _numbered(peer.state / "snapshots")
    assert KEPT_SNAPSHOTS <= len(snapshots) <= KEPT_SNAPSHOTS + 1, "one more while the oldest is being removed"
    last = int(_numbered(peer.state / "records")[-1].name)
    snapshots[-1].write_bytes(snapshots[-1].read_bytes()[:-1000])

    peer = fleet.start("cy", join=dead)
    ready = peer.wait_for(events.StateReady)
    assert peer.id == identity
    assert ready.round >= last, "it has all that it had committed"
    reported = " | ".join(event.text for event in peer.events_of(events.Note))
    assert f"cannot reach {dead}: entering through" in reported
    assert f"snapshot of round {int(snapshots[-1].name)} is damaged" in reported
    assert not sockets.exists(), "what the killed daemon left behind"
    peer.wait_for(events.RoundCommitted, lambda event: identity in event.contributors)


def test_killing_the_supervisor_ends_all_children_and_the_same_command_resumes(fleet: Fleet) -> None:
    peer = fleet["cy"]
    family = descendants(peer.pid)
    assert all(any(part in command_line(pid) for pid in family) for part in PEER_SUBPROCESSES)
    before = peer.round
    identity = peer.id
    first_record = peer.state / "records" / f"{1:09d}"
    written_ns = first_record.stat().st_mtime_ns
    peer.process.kill()
    assert peer.end() == -signal.SIGKILL
    wait_for("the end of node, trainer and daemon", lambda: not any(is_alive(pid) for pid in family))
    fleet.wait_for_rounds_without_cy()

    terminal = Terminal()
    peer = fleet.start("cy", terminal_fd=terminal.fd)
    peer.wait_for(events.RoundCommitted, lambda event: peer.id in event.contributors)
    assert peer.id == identity
    assert peer.events_of(events.StateReady)[0].round >= before
    live = r"(?s)3 peers · loss \d\.\d+ · [\d,]+ tokens/s.*given so far"
    wait_for("the live line", lambda: re.search(live, terminal.text) is not None)

    terminal.type("\x03")  # Ctrl+C reaches every process of the terminal
    assert peer.end() == 0, terminal.text
    terminal.close()
    saved = peer.events_of(events.NodeStopped)[-1]
    assert saved.round == peer.round
    assert str(peer.state) in saved.saved
    assert f"saved {saved.saved}" in terminal.text
    assert f"Shared Base of round {saved.round}" in terminal.text
    assert "Traceback" not in terminal.text

    fleet.start("cy", *STAND_IN_TRAINER)
    resumed = fleet.start_all()["cy"]
    (ready,) = resumed.events_of(events.StateReady)
    assert ready.round >= saved.round
    assert first_record.stat().st_mtime_ns == written_ns, "it began anew instead of with its own state folder"
    resumed.kill()  # other tests expect the built-in trainer


def _numbered(folder: Path) -> list[Path]:
    """The files named by a round, without those that the kill left half written."""
    return sorted(path for path in folder.iterdir() if path.name.isdecimal())


def _remembered(peer: Peer) -> set[str]:
    path = peer.state / "addresses"
    page = msgspec.msgpack.decode(path.read_bytes()) if path.exists() else {"announcements": []}
    return {wire.decode(data, wire.Sealed).author for data in page["announcements"]}


def _socket_folder(peer: Peer) -> Path:
    """Where the daemon of a running peer has its control socket."""
    lines = "\n".join(map(command_line, descendants(peer.pid)))
    (found,) = set(re.findall(r"-listen=/unix(\S+)/control\.sock", lines))
    folder = Path(found)
    assert folder.exists()
    return folder

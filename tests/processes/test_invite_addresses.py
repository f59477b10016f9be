"""Tests the invite of a real bootstrap node, and host names in place of IP addresses."""

import json
from pathlib import Path

from swarm import events
from swarm.net.invite import Invite, decode
from tests.processes.commands import STAND_IN_TRAINER, Peer, RunningCommand, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import Credentials


def _bootstrap(credentials: Credentials, folder: Path, *words: str) -> RunningCommand:
    node = RunningCommand("bootstrap", "--charter", credentials.charter_path, "--state", folder, *words, "--json")
    wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
    return node


def test_loopback_invite_works_and_warns_that_it_is_local_only(credentials: Credentials, tmp_path: Path) -> None:
    node = _bootstrap(credentials, tmp_path / "b", "--listen", LOOPBACK)
    try:
        printed = json.loads(node.stdout)
        assert decode(printed["invite"]) == Invite(credentials.run_id, (printed["join"],))
        assert "only this machine can join with this invite" in node.stderr
    finally:
        node.kill()


def test_announced_names_replace_the_machines_own_addresses(credentials: Credentials, tmp_path: Path) -> None:
    node = _bootstrap(credentials, tmp_path / "b", "--listen", LOOPBACK, "--announce", "example.org:443")
    try:
        printed = json.loads(node.stdout)
        assert printed["join"].startswith("/dns/example.org/tcp/443/p2p/")
        assert decode(printed["invite"]).addresses == (printed["join"],)
        assert node.stderr == ""
    finally:
        node.kill()


def test_a_peer_joins_through_the_name_that_another_one_announces(credentials: Credentials, tmp_path: Path) -> None:
    started = [_bootstrap(credentials, tmp_path / "b", "--listen", LOOPBACK)]

    def peer(name: str, join: str, *words: str) -> Peer:
        one = Peer(
            tmp_path / name,
            "--join",
            join,
            "--listen",
            LOOPBACK,
            *STAND_IN_TRAINER,
            *words,
            *credentials.of(name).options(),
        )
        started.append(one)
        one.wait_for(events.NodeStarted)
        return one

    try:
        ada = peer("ada", json.loads(started[0].stdout)["join"], "--announce", "localhost")
        assert ada.address.startswith("/dns/localhost/tcp/")
        assert ada.address.endswith(ada.id)
        assert peer("bo", ada.address).wait_for(events.Reachable).how == "direct"
    finally:
        for each in started:
            each.kill()

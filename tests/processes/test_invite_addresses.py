"""Tests which addresses a real bootstrap node puts into its invite, and host names in place of IP addresses."""

from contextlib import ExitStack
from pathlib import Path

from swarm import events
from swarm.net.invite import Invite, decode
from tests.processes.commands import STAND_IN_TRAINER, Peer, wait_for_bootstrap
from tests.processes.credentials import Credentials
from tests.processes.starting import start_bootstrap, start_peer


def test_announced_names_replace_the_machines_own_addresses(
    credentials: Credentials, cleanup: ExitStack, tmp_path: Path
) -> None:
    options = ("--announce", "example.org:443", "--json")
    server = start_bootstrap(cleanup, tmp_path / "server", credentials.charter_path, *options)
    report = wait_for_bootstrap(server)

    assert report["join"].startswith("/dns/example.org/tcp/443/p2p/")
    assert decode(report["invite"]).addresses == (report["join"],)
    assert server.stderr == ""


def test_peers_join_through_a_local_only_invite_and_through_an_announced_name(
    credentials: Credentials, cleanup: ExitStack, tmp_path: Path
) -> None:
    def start(name: str, *options: str) -> Peer:
        peer = start_peer(cleanup, tmp_path / name, *options, *STAND_IN_TRAINER, *credentials.of(name).options())
        peer.wait_for(events.NodeStarted)
        return peer

    server = start_bootstrap(cleanup, tmp_path / "server", credentials.charter_path, "--json")
    report = wait_for_bootstrap(server)
    assert decode(report["invite"]) == Invite(credentials.run_id, (report["join"],))
    assert "only this machine can join with this invite" in server.stderr

    ada = start("ada", "--join", report["join"], "--announce", "localhost")
    assert ada.address.startswith("/dns/localhost/tcp/")
    assert ada.address.endswith(ada.id)

    bo = start("bo", "--join", ada.address)

    assert bo.wait_for(events.Reachable).how == "direct"

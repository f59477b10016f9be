"""`tapestry invite` encodes a run's id and its server's addresses as one word, and warns if few can reach those."""

import json
from pathlib import Path

import pytest
from typer.testing import Result

from swarm.charter import files
from swarm.charter.signing import SignedCharter, run_id
from swarm.net.invite import Invite, decode
from tests.unit.charter import samples
from tests.unit.peers.cli.invoking import USAGE_ERROR, run_command

SERVER = samples.PEERS[0].peer_id
LOOPBACK = f"/ip6/::1/tcp/31337/p2p/{SERVER}"
LOCAL_NETWORK = f"/ip4/192.168.1.2/tcp/31337/p2p/{SERVER}"
PUBLIC = f"/dns4/example.org/tcp/31337/p2p/{SERVER}"


@pytest.fixture
def charter(tmp_path: Path) -> Path:
    path = tmp_path / "charter.toml"
    files.write(path, samples.signed_charter(samples.charter(), *samples.FOUNDERS))
    return path


def run_invite(charter: Path, *addresses: str, code: int = 0) -> Result:
    address_options = [f"--address={address}" for address in addresses]
    return run_command("invite", "--charter", charter, *address_options, "--json", code=code)


def test_invite_has_the_run_id_and_the_widest_reaching_address_first(charter: Path) -> None:
    result = run_invite(charter, LOOPBACK, LOCAL_NETWORK, PUBLIC)

    report = json.loads(result.stdout)
    run = run_id(samples.charter())
    assert decode(report.pop("invite")) == Invite(run, (PUBLIC, LOCAL_NETWORK))
    assert report == {"run_id": run, "addresses": [PUBLIC, LOCAL_NETWORK]}
    assert result.stderr == ""


def test_invite_warns_if_its_address_is_in_a_local_network(charter: Path) -> None:
    assert "machines of other networks cannot join" in run_invite(charter, LOCAL_NETWORK).stderr


def test_invite_keeps_a_loopback_address_if_it_has_no_other_and_warns(charter: Path) -> None:
    result = run_invite(charter, LOOPBACK)

    assert "only this machine can join" in result.stderr
    assert decode(json.loads(result.stdout)["invite"]).addresses == (LOOPBACK,)


def test_an_address_without_a_peer_id_is_refused(charter: Path) -> None:
    assert "does not name the peer" in run_invite(charter, "/ip4/192.168.1.2/tcp/31337", code=USAGE_ERROR).stderr


def test_an_unsigned_or_missing_charter_is_refused(tmp_path: Path) -> None:
    files.write(tmp_path / "unsigned.toml", SignedCharter(charter=samples.charter()))

    assert "signature" in run_invite(tmp_path / "unsigned.toml", LOCAL_NETWORK, code=1).stderr
    assert "does not exist" in run_invite(tmp_path / "none.toml", LOCAL_NETWORK, code=USAGE_ERROR).stderr

"""`tapestry invite` as a person types it."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from swarm.charter import files
from swarm.charter.signing import SignedCharter, run_id
from swarm.net.invite import Invite, decode
from tests.unit.charter import samples

HOME, OUTSIDE, HERE = (
    f"/{host}/tcp/31337/p2p/{samples.PEERS[0].peer_id}" for host in ("ip4/192.168.1.2", "dns4/example.org", "ip6/::1")
)


@pytest.fixture
def charter(tmp_path: Path) -> Path:
    files.write(tmp_path / "charter.toml", samples.signed_charter(samples.charter(), *samples.FOUNDERS))
    return tmp_path / "charter.toml"


def _invite(charter: Path, *addresses: str, code: int = 0) -> tuple[str, str]:
    words = [word for address in addresses for word in ("--address", address)]
    result = CliRunner().invoke(app, ["invite", "--charter", str(charter), *words, "--json"])
    assert result.exit_code == code, result.output
    return result.stdout, result.stderr


def test_invite_contains_the_run_id_and_dialable_addresses(charter: Path) -> None:
    printed, said = _invite(charter, HERE, HOME, OUTSIDE)
    run = run_id(samples.charter())
    document = json.loads(printed)
    assert decode(document["invite"]) == Invite(run, (OUTSIDE, HOME))
    assert document | {"invite": ""} == {"invite": "", "run_id": run, "addresses": [OUTSIDE, HOME]}
    assert said == ""


def test_invite_warns_if_its_addresses_are_local(charter: Path) -> None:
    assert "machines of other networks cannot join" in _invite(charter, HOME)[1]
    printed, said = _invite(charter, HERE)
    assert "only this machine can join" in said
    assert decode(json.loads(printed)["invite"]).addresses == (HERE,)


def test_bad_address_or_charter_is_refused(charter: Path) -> None:
    assert "does not name the peer" in _invite(charter, "/ip4/192.168.1.2/tcp/31337", code=2)[1]
    files.write(charter.with_name("unsigned.toml"), SignedCharter(charter=samples.charter()))
    assert "signature" in _invite(charter.with_name("unsigned.toml"), HOME, code=1)[1]
    assert "does not exist" in _invite(charter.with_name("none.toml"), HOME, code=2)[1]

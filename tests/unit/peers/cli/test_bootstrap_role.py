"""A bootstrap node is also an auxiliary peer where possible, and otherwise explains why not."""

from dataclasses import replace
from pathlib import Path

import pytest
from msgspec import structs

from peers.cli.bootstrap import role
from peers.cli.bootstrap.role import StartingNode, is_auxiliary
from peers.machine.resources import Resources
from swarm.errors import DeviceError, StateError, UsageError
from swarm.net.offered import offer_addresses
from tests.simulation import make_charter


@pytest.fixture
def start(tmp_path: Path) -> StartingNode:
    for name in ("bootstrap.key", "opening.key", "bootstrap.passport", "charter.state0.safetensors"):
        (tmp_path / name).touch()
    charter = make_charter(1)
    charter = structs.replace(charter, training=structs.replace(charter.training, round_seconds=1.0))
    return StartingNode(
        path=tmp_path / "charter.toml", charter=charter, peer_id=charter.genesis.peers[0], state=tmp_path / "state"
    )


def test_only_the_first_voter_of_a_run_with_timed_rounds_is_a_peer(start: StartingNode) -> None:
    assert is_auxiliary(start, print)
    assert not is_auxiliary(replace(start, charter=make_charter(1)), pytest.fail)
    assert not is_auxiliary(replace(start, peer_id="another"), pytest.fail)


def test_small_server_falls_back_to_a_plain_node_only_before_it_has_voted(
    start: StartingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(role, "measure_resources", lambda *_: Resources(memory_bytes=50 * 10**6))
    messages: list[str] = []
    assert not is_auxiliary(start, messages.append)
    assert "MB of free memory, and this machine has 50" in messages[0]
    assert "--no-trainer" in messages[0]
    assert is_auxiliary(replace(start, anyway=True), messages.append)
    (start.state / "snapshots").mkdir(parents=True)
    (start.state / "snapshots/000000").touch()
    with pytest.raises(DeviceError, match="to a larger machine"):
        is_auxiliary(start, pytest.fail)
    with pytest.raises(UsageError, match="--plain is for the first start"):
        is_auxiliary(replace(start, plain=True), pytest.fail)


def test_a_new_state_folder_does_not_begin_the_run_a_second_time(start: StartingNode) -> None:
    start.path.with_name("opening.key").unlink()
    with pytest.raises(StateError, match="this run has begun"):
        is_auxiliary(start, pytest.fail)
    assert is_auxiliary(replace(start, has_join_address=True), print)
    assert is_auxiliary(replace(start, anyway=True), print)


@pytest.mark.parametrize("name", ["bootstrap.passport", "charter.state0.safetensors"])
def test_a_missing_file_is_named(start: StartingNode, name: str) -> None:
    start.path.with_name(name).unlink()
    with pytest.raises(UsageError, match=f"{name} does not exist"):
        is_auxiliary(start, print)


@pytest.mark.parametrize(("host", "remedy"), [("127.0.0.1", "--listen"), ("0.0.0.0", "--announce")])
def test_local_only_invite_suggests_the_right_option(host: str, remedy: str) -> None:
    assert remedy in role.explain_unreachable(offer_addresses(["/ip4/127.0.0.1/tcp/31337"]), f"/ip4/{host}/tcp/31337")

"""A run's server, the bootstrap node, is also an auxiliary peer where possible, and otherwise explains why not.

An *auxiliary peer* keeps the model and votes, but does not train. A *plain* node only helps peers to find each other.
`tapestry found` leaves opening.key beside the charter, and it remains there only until the run has begun.
"""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from peers.cli.bootstrap import role, server
from peers.cli.bootstrap.role import StartingNode, is_auxiliary
from peers.machine.resources import Resources
from swarm.charter import files
from swarm.charter.needs import with_needs
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.errors import DeviceError, StateError, UsageError
from swarm.net.offered import offer_addresses
from tests.charters import OPENING_KEY
from tests.command_line import tapestry
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.simulation import MEMBER_KEYS, peer_identity


@pytest.fixture
def node(tmp_path: Path) -> StartingNode:
    """The first voter of a new run with timed rounds, with the files that `tapestry found` writes."""
    for name in ("bootstrap.key", "opening.key", "bootstrap.passport", "charter.state0.safetensors"):
        (tmp_path / name).touch()
    charter = with_needs(change_charter(legacy_charter(1), training={"round_seconds": 1.0}))
    return StartingNode(
        path=tmp_path / "charter.toml", charter=charter, peer_id=charter.genesis.peers[0], state=tmp_path / "state"
    )


@pytest.fixture
def small_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(role, "measure_resources", lambda *_: Resources(memory_bytes=50 * 10**6))


def test_only_the_first_voter_of_a_run_with_timed_rounds_is_a_peer(node: StartingNode) -> None:
    without_timed_rounds = replace(node, charter=legacy_charter(1))
    with_another_key = replace(node, peer_id="another")

    assert is_auxiliary(node, warn=print)
    assert not is_auxiliary(without_timed_rounds, warn=pytest.fail)
    assert not is_auxiliary(with_another_key, warn=pytest.fail)


@pytest.mark.usefixtures("small_server")
def test_small_server_falls_back_to_a_plain_node_unless_it_is_told_to_try_anyway(node: StartingNode) -> None:
    warnings: list[str] = []

    assert not is_auxiliary(node, warn=warnings.append)
    assert "MB of free memory, and this machine has 50" in warnings[0]
    assert "--no-trainer" in warnings[0]
    assert is_auxiliary(replace(node, anyway=True), warn=print)


@pytest.mark.usefixtures("small_server")
def test_a_server_that_has_voted_cannot_become_a_plain_node(node: StartingNode) -> None:
    # Only a node that has taken part has a snapshot of the model.
    (node.state / "snapshots").mkdir(parents=True)
    (node.state / "snapshots/000000").touch()

    with pytest.raises(DeviceError, match="to a larger machine"):
        is_auxiliary(node, warn=pytest.fail)
    with pytest.raises(UsageError, match="--plain is for the first start"):
        is_auxiliary(replace(node, plain=True), warn=pytest.fail)


def test_plain_is_remembered_until_the_node_has_been_a_peer(
    node: StartingNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    files.write(node.path, sign_charter(SignedCharter(charter=node.charter), MEMBER_KEYS[0]))
    key = node.path.with_name("server.key")
    peer_identity(0).save(key)
    for name in (
        "BootstrapNode",
        "run_loop",
        "require_daemon",
        "keep_freed_chunks",
        "leave_imports_out_of_collections",
    ):
        monkeypatch.setattr(server, name, Mock())
    warnings: list[str] = []

    tapestry("bootstrap", "--charter", node.path, "--identity", key, "--state", node.state, "--plain")

    assert not is_auxiliary(node, warn=warnings.append)
    assert "--anyway" in warnings[0]
    assert is_auxiliary(replace(node, anyway=True), warn=print)

    (node.state / "snapshots/000000").touch()
    assert is_auxiliary(node, warn=print)


def test_a_new_state_folder_does_not_begin_the_run_a_second_time(node: StartingNode) -> None:
    node.path.with_name("opening.key").unlink()

    with pytest.raises(StateError, match="this run has begun"):
        is_auxiliary(node, warn=pytest.fail)
    assert is_auxiliary(replace(node, has_join_address=True), warn=print)
    assert is_auxiliary(replace(node, anyway=True), warn=print)


def test_a_lost_state_is_noticed_if_the_key_is_kept_elsewhere(node: StartingNode) -> None:
    node.path.with_name("bootstrap.key").unlink()
    node.path.with_name("opening.key").unlink()
    found = replace(node, charter=change_charter(node.charter, founders={"opening_key": OPENING_KEY.peer_id}))
    second_server = replace(found, passport=node.path.with_name("bootstrap.passport"), has_join_address=True)

    with pytest.raises(StateError, match="this run has begun"):
        is_auxiliary(found, warn=pytest.fail)
    assert not role.has_lost_state(second_server)
    assert not role.has_lost_state(node), "a charter that is written by hand has no opening key"


@pytest.mark.parametrize("name", ["bootstrap.passport", "charter.state0.safetensors"])
def test_a_missing_file_is_named(node: StartingNode, name: str) -> None:
    node.path.with_name(name).unlink()

    with pytest.raises(UsageError, match=f"{name} does not exist"):
        is_auxiliary(node, warn=print)


@pytest.mark.parametrize(("listen_host", "remedy"), [("127.0.0.1", "--listen"), ("0.0.0.0", "--announce")])
def test_local_only_invite_suggests_the_right_option(listen_host: str, remedy: str) -> None:
    only_loopback = offer_addresses(["/ip4/127.0.0.1/tcp/31337"])

    assert remedy in role.explain_unreachable(only_loopback, f"/ip4/{listen_host}/tcp/31337")

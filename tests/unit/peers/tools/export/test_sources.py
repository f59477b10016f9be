"""Tests `export` and `eval` with a run's invite, on a machine that also has a state folder of that run.

An invite makes these commands download the model from the run's peers. If the machine's own folder has a later round
than they offer, the command points that out. A stand-in replaces the download, and the local folder has two rounds.
"""

import shutil
from pathlib import Path
from typing import Any

import pytest

from peers.models.lora.options import Lora
from peers.tools.export.source import BaseFetcher
from peers.tools.lineage.base import VerifiedBase, verify_base
from swarm.errors import NetworkError
from swarm.net.invite import Invite, encode
from swarm.node.lifecycle.paths import IDENTITY_NAME, state_folder_for
from swarm.node.lifecycle.preflight_process import PASSPORT_NAME
from swarm.node.lifecycle.state_lock import StateLock
from tests.command_line import tapestry
from tests.long import LONG
from tests.unit.peers.tools.build.inputs import ROUNDS
from tests.unit.peers.tools.exit.bundles import read_run
from tests.unit.peers.tools.export.adopted_run import tapestry_json, write_adopted_state_folder


def make_invite(state: Path, address: str) -> str:
    return encode(Invite(read_run(state).id, (address,)))


def imitate_download(monkeypatch: pytest.MonkeyPatch, state: Path, *, last_round: int) -> None:
    """Replace the network with a node that has the rounds of this state folder up to `last_round`."""

    def visit(_fetcher: BaseFetcher, _invite: Invite, round_number: int | None, _joined: Any = None) -> VerifiedBase:
        if round_number is not None:
            return verify_base(state, round_number)
        if last_round == 0:
            raise NetworkError("no peer with a trained model answers")
        return verify_base(state, last_round)

    monkeypatch.setattr(BaseFetcher, "visit", visit)


@pytest.fixture(autouse=True)
def empty_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def local_state(byte_model_state: Path, empty_home: None) -> Path:
    """A state folder at the place where `tapestry join` keeps it."""
    return shutil.copytree(byte_model_state, state_folder_for(read_run(byte_model_state).id))


@pytest.fixture
def invite(local_state: Path, unreachable_address: str) -> str:
    return make_invite(local_state, unreachable_address)


def test_a_failed_download_names_the_local_folder(
    byte_model_state: Path, local_state: Path, invite: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    imitate_download(monkeypatch, byte_model_state, last_round=0)

    error = tapestry("export", invite, "--out", tmp_path / "out", code=1)

    assert f"this machine has round {ROUNDS}" in error
    assert str(local_state) in error
    assert not (tmp_path / "out").exists()


def test_an_older_download_names_the_local_folder_unless_its_peer_runs(
    byte_model_state: Path, local_state: Path, invite: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    imitate_download(monkeypatch, byte_model_state, last_round=1)

    newest = tapestry_json("export", invite, "--out", tmp_path / "newest")
    requested = tapestry_json("export", invite, "--out", tmp_path / "requested", "--round", 1)
    with StateLock(local_state):  # A running peer holds this lock.
        beside_running_peer = tapestry_json("export", invite, "--out", tmp_path / "running")

    assert newest["warnings"] == [f"this machine has round {ROUNDS}: give {local_state} instead of the invite"]
    assert not requested["warnings"]
    assert not beside_running_peer["warnings"]


def test_running_peer_without_a_round_exports_initial_weights_only_on_request(
    local_state: Path, invite: str, tmp_path: Path
) -> None:
    shutil.rmtree(local_state / "records")
    (local_state / PASSPORT_NAME).touch()
    (local_state / IDENTITY_NAME).touch()
    export = ("export", invite, "--out", tmp_path / "out")

    with StateLock(local_state):  # A running peer holds this lock.
        error = tapestry(*export, code=1)
        report = tapestry_json(*export, "--round", 0)

    assert "has no trained round" in " ".join(error.split())
    assert report["round"] == 0


def test_an_invite_finds_the_folder_of_a_member_that_joined_by_invitation(
    local_state: Path, invite: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    imitate_download(monkeypatch, local_state, last_round=0)
    members_state = local_state.rename(state_folder_for("ab" * 32))  # Enrolment names it after the invitation.
    (members_state / PASSPORT_NAME).touch()
    (members_state / IDENTITY_NAME).touch()

    with StateLock(members_state):  # A running peer holds this lock.
        report = tapestry_json("export", invite, "--out", tmp_path / "out")

    assert report["round"] == ROUNDS


def test_a_state_folder_without_a_round_warns_unless_round_0_is_requested(local_state: Path, tmp_path: Path) -> None:
    shutil.rmtree(local_state / "records")

    newest = tapestry_json("export", local_state, "--out", tmp_path / "newest")
    requested = tapestry_json("export", local_state, "--out", tmp_path / "requested", "--round", 0)

    (warning,) = newest["warnings"]
    assert "this is the model before training" in warning
    assert not requested["warnings"]


@LONG
@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")  # peft itself uses that property.
def test_bootstrap_node_alone_provides_the_initial_weights_of_an_adapter_run(
    checkpoint: Path, unreachable_address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = write_adopted_state_folder(tmp_path / "state", checkpoint, Lora(rank=2))
    tapestry("export", state, "--out", tmp_path / "merged")
    (tmp_path / "text.txt").write_text("the river holds the old thread. " * 20)
    imitate_download(monkeypatch, state, last_round=0)
    evaluate = ("eval", tmp_path / "merged", "--text", tmp_path / "text.txt")

    by_invite = tapestry_json(*evaluate, "--initial-weights", make_invite(state, unreachable_address))
    by_folder = tapestry_json(*evaluate, "--initial-weights", state)

    assert by_invite["round0"] == by_folder["round0"]
    assert by_invite["round0"]["loss"] != by_invite["loss"]

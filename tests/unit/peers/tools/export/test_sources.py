"""Commands that get an invite, on a machine that has a state folder of the run."""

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
from tests.simulation import peer_identity
from tests.unit.peers.tools.build.inputs import ROUNDS
from tests.unit.peers.tools.exit.bundles import read_run
from tests.unit.peers.tools.export.adopted_run import tapestry_json, write_adopted_state_folder


def invite_to(state: Path) -> str:
    return encode(Invite(read_run(state).id, (f"/ip4/127.0.0.1/tcp/1/p2p/{peer_identity(7).peer_id}",)))


def let_visits_reach(state: Path, last_round: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replaces the network with a node that has a folder's rounds up to `last_round`."""

    def visit(_fetcher: BaseFetcher, _invite: Invite, round_number: int | None, _joined: Any = None) -> VerifiedBase:
        if round_number is None and last_round == 0:
            raise NetworkError("no peer with a trained model answers")
        return verify_base(state, last_round if round_number is None else round_number)

    monkeypatch.setattr(BaseFetcher, "visit", visit)


@pytest.fixture(autouse=True)
def own_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def local(of_bytes: Path, own_home: None) -> Path:
    """The state folder that `tapestry join` would have on this machine."""
    return shutil.copytree(of_bytes, state_folder_for(read_run(of_bytes).id))


def test_a_refused_export_names_the_local_folder(
    of_bytes: Path, local: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    let_visits_reach(of_bytes, 0, monkeypatch)
    output = tapestry("export", invite_to(local), "--out", tmp_path / "out", code=1)
    assert f"this machine has round {ROUNDS}" in output
    assert str(local) in output
    assert not (tmp_path / "out").exists()


def test_an_older_download_names_the_local_folder_unless_its_peer_runs(
    of_bytes: Path, local: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    let_visits_reach(of_bytes, 1, monkeypatch)
    (warning,) = tapestry_json("export", invite_to(local), "--out", tmp_path / "stopped")["warnings"]
    assert warning == f"this machine has round {ROUNDS}: give {local} instead of the invite"
    assert not tapestry_json("export", invite_to(local), "--out", tmp_path / "asked", "--round", 1)["warnings"]
    with StateLock(local):
        assert not tapestry_json("export", invite_to(local), "--out", tmp_path / "running")["warnings"]


def test_running_peer_without_a_round_exports_initial_weights_only_on_request(local: Path, tmp_path: Path) -> None:
    shutil.rmtree(local / "records")
    for name in (PASSPORT_NAME, IDENTITY_NAME):
        (local / name).touch()
    argv = ("export", invite_to(local), "--out", tmp_path / "out")
    with StateLock(local):
        assert "has no trained round" in " ".join(tapestry(*argv, code=1).split())
        assert tapestry_json(*argv, "--round", 0)["round"] == 0


def test_a_state_folder_without_a_round_warns(local: Path, tmp_path: Path) -> None:
    shutil.rmtree(local / "records")
    (warning,) = tapestry_json("export", local, "--out", tmp_path / "out")["warnings"]
    assert "this is the model before training" in warning
    assert not tapestry_json("export", local, "--out", tmp_path / "asked", "--round", 0)["warnings"]


@LONG
@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")  # peft asks for it
def test_bootstrap_node_alone_provides_the_initial_weights_of_an_adapter_run(
    checkpoint: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = write_adopted_state_folder(tmp_path / "state", checkpoint, Lora(2))
    tapestry("export", state, "--out", tmp_path / "merged")
    (tmp_path / "text.txt").write_text("the river holds the old thread. " * 20)
    argv = ("eval", tmp_path / "merged", "--text", tmp_path / "text.txt", "--initial-weights")
    let_visits_reach(state, 0, monkeypatch)
    found = tapestry_json(*argv, invite_to(state))
    assert found["round0"] == tapestry_json(*argv, state)["round0"]
    assert found["round0"]["loss"] != found["loss"]

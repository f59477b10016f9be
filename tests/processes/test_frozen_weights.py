"""A peer of an adapter run gets the frozen weights from the bootstrap node or from its own disk, and trains."""

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from peers.models.lora.adapter_folder import is_adapter_of
from peers.models.lora.frozen_sources import frozen_of
from peers.running.supervisor import OUTPUT
from peers.tools.lineage.base import verify_base
from swarm import events
from swarm.charter import files
from tests.command_line import tapestry
from tests.long import LAB, LONG
from tests.processes.commands import Peer, RunningCommand, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import write_labelled_text
from tests.unit.corpora.frozen_weights import flip_first_bit
from tests.unit.peers.models.checkpoints import write_llama_checkpoint

Start = Callable[..., Peer]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Founds a run on the folder `model`. Starts its bootstrap node with some options, and a peer with others."""
    text = write_labelled_text(tmp_path / "text", "ada")
    model = write_llama_checkpoint(tmp_path / "model")
    small = ("--sequence-length", 32, "--batch-size", 2, "--round-seconds", 1)
    tapestry("found", tmp_path / "run", "--name", "x", "--open", "--adopt", model, "--lora", 4, *small)

    def start(of_node: tuple[object, ...] = (), of_peer: tuple[object, ...] = ()) -> Peer:
        credentials = ("--charter", tmp_path / "run/charter.toml", "--state", tmp_path / "b")
        node = RunningCommand("bootstrap", *credentials, "--listen", LOOPBACK, "--json", *of_node)
        stack.callback(node.kill)
        wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
        argv = ("--join", json.loads(node.stdout)["join"], "--listen", LOOPBACK, "--jurisdiction", "DE")
        peer = Peer(tmp_path / "state", *argv, "--data", text, "--max-rounds", 2, *of_peer)
        stack.callback(peer.kill)
        return peer

    with ExitStack() as stack:
        yield start


@LONG
def test_a_peer_gets_the_weights_from_the_bootstrap_node_and_trains(start: Start, tmp_path: Path) -> None:
    peer = start(of_peer=("--frozen", "nf4"))
    assert peer.end() == 0, peer.stderr
    assert peer.round == 2, peer.stderr
    assert peer.events_of(events.TrainerSetUp)[0].reason.startswith("frozen weights in NF4;")
    assert "kernels" not in peer.stderr + "".join(each.read_text() for each in peer.state.rglob(OUTPUT))
    assert peer.events_of(events.UpdateReady)[0].steps > 0
    model = files.read(peer.state / "charter.toml").charter.model
    for state in (peer.state, tmp_path / "b"):
        assert frozen_of(state, model) == state / "frozen"
    assert is_adapter_of(peer.state / "shared-base", model, verify_base(peer.state, None).base_N)


@LAB
def test_adopted_weights_are_linked_and_never_used_as_initial_weights(start: Start, tmp_path: Path) -> None:
    moved = (tmp_path / "model").rename(tmp_path / "moved")
    peer = start(("--plain",), ("--adopt", moved))
    assert peer.end() == 0, peer.stderr
    assert peer.round == 2, peer.stderr
    assert "taking the first weights" not in peer.stdout + peer.stderr
    assert not (tmp_path / "b/frozen").exists()
    assert not any("come from" in note.text and "frozen" in note.text for note in peer.events_of(events.Note))
    assert peer.events_of(events.CharterReady)[0].trust == "first use"


@LAB
def test_wrong_adopted_weights_stop_the_peer_and_the_bootstrap_node(start: Start, tmp_path: Path) -> None:
    flip_first_bit(changed := min(shutil.copytree(tmp_path / "model", tmp_path / "other").glob("*.safetensors")))
    expected = f"{changed} has other content than the charter's"
    peer = start((), ("--adopt", changed.parent))
    assert peer.end() == 1
    assert expected in " ".join(peer.stderr.split())
    credentials = ("--charter", tmp_path / "run/charter.toml", "--state", tmp_path / "c", "--anyway")
    node = RunningCommand("bootstrap", *credentials, "--listen", LOOPBACK, "--adopt", changed.parent)
    assert node.end() == 1
    assert expected in " ".join(node.stderr.split())


@LAB
def test_a_command_gets_the_weights_from_a_plain_node_through_the_invite(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    start(("--plain", "--adopt", (tmp_path / "model").rename(tmp_path / "moved")), ("--no-trainer",)).kill()
    invite = (tmp_path / "b/invite").read_text()
    tapestry("export", invite, "--out", tmp_path / "adapter", "--format", "peft", "--round", 0)
    assert not (tmp_path / "cache/tapestry/frozen").exists()
    tapestry("sample", invite, "The river", "--round", 0)
    (kept,) = (tmp_path / "cache/tapestry/frozen").glob("*/config.json")
    kept.unlink()
    tapestry("export", invite, "--out", tmp_path / "merged", "--round", 0)
    assert kept.exists()
    assert list((tmp_path / "merged").glob("*.safetensors"))
    (tmp_path / "held.txt").write_text("The old river holds a small bright stone.")
    scored = json.loads(tapestry("eval", tmp_path / "merged", "--text", tmp_path / "held.txt", "--json"))
    assert scored["loss"] == pytest.approx(scored["round0"]["loss"], rel=1e-3)

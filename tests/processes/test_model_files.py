"""A peer with text of its own gets tokenizer, buffers and licence from the run, and weights from its own disk."""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from safetensors.torch import load_file

from peers.data.shards.layout import Shard
from swarm import events
from tests.command_line import tapestry
from tests.long import LAB
from tests.processes.commands import Peer, RunningCommand, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL, write_labelled_text
from tests.unit.peers.models.architectures import BOS, write_tiny_checkpoint

Train = Callable[..., Peer]
SMALL = ("--sequence-length", 32, "--batch-size", 2, "--round-seconds", 1)


@pytest.fixture
def train(tmp_path: Path) -> Iterator[Train]:
    """Founds a run with some options, and takes one peer with `--data` and other options through two rounds."""
    text = write_labelled_text(tmp_path / "text", "ada")

    def train(of_found: tuple[object, ...], of_peer: tuple[object, ...] = ()) -> Peer:
        tapestry("found", tmp_path / "run", "--name", "x", "--open", *SMALL, *of_found)
        charter = tmp_path / "run" / "charter.toml"
        node = RunningCommand(
            "bootstrap", "--charter", charter, "--state", tmp_path / "b", "--listen", LOOPBACK, "--json"
        )
        stack.callback(node.kill)
        wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
        argv = ("--join", json.loads(node.stdout)["join"], "--listen", LOOPBACK, "--jurisdiction", "DE")
        peer = Peer(tmp_path / "state", *argv, "--data", text, "--max-rounds", 2, *of_peer)
        stack.callback(peer.kill)
        assert peer.end() == 0, peer.stderr
        return peer

    with ExitStack() as stack:
        yield train


def test_all_of_an_adopted_model_reaches_the_shared_base_and_the_bundle(train: Train, tmp_path: Path) -> None:
    model = write_tiny_checkpoint("gemma4_text", tmp_path / "model")
    state = train(("--adopt", model)).state
    assert Shard(tmp_path / "state.packed/text/shard-0-000000").tokens_T[0] == BOS
    left = json.loads(tapestry("exit", state, "--out", tmp_path / "bundle", "--json"))
    tapestry("exit", "restore", tmp_path / "bundle", "--run-id", left["run_id"], "--out", tmp_path / "back")
    tapestry("export", tmp_path / "back/state", "--out", tmp_path / "export", "--dtype", "float32")
    original = load_file(model / "model.safetensors")
    scalar = "model.layers.0.layer_scalar"
    for folder in (state / "shared-base", tmp_path / "back/state/shared-base", tmp_path / "export"):
        tensors = load_file(folder / "model.safetensors")
        assert tensors[scalar].equal(original[scalar])
        assert {each.element_size() for each in tensors.values()} == {4}
        for name in ("LICENSE", "generation_config.json", "chat_template.jinja", "tokenizer.json"):
            assert (folder / name).read_bytes() == (model / name).read_bytes()


@LAB
def test_weights_in_a_snapshot_of_links_are_not_downloaded(train: Train, tmp_path: Path) -> None:
    (snapshot := tmp_path / "snapshot").mkdir()
    for blob in write_tiny_checkpoint("qwen3_moe", tmp_path / "blobs").iterdir():
        (snapshot / blob.name).symlink_to(Path("..", "blobs", blob.name))
    peer = train(("--adopt", snapshot), ("--adopt", snapshot))
    ready = peer.events_of(events.StateReady)[0]
    assert (ready.source, ready.bytes_received) == ("disk", 0)
    assert not list(peer.state.glob("brought*"))


def test_a_trainer_waits_for_the_tokenizer_of_the_corpus_that_found_was_given(tmp_path: Path) -> None:
    """The sandbox's overlay would permanently hide a file that the trainer had looked for too early."""
    text = write_labelled_text(tmp_path / "text", "ada")
    packed = tmp_path / "packed"
    charter = tmp_path / "run/charter.toml"
    tapestry("corpus", "pack", text, "--out", packed, "--vocabulary", 300)
    (tmp_path / "model.json").write_text(json.dumps(TINY_MODEL))
    model = ("--config", tmp_path / "model.json", "--corpus", packed)
    tapestry("found", charter.parent, "--name", "x", "--open", *model, *SMALL)
    with ExitStack() as stack:
        node = RunningCommand(
            "bootstrap", "--charter", charter, "--state", tmp_path / "b", "--listen", LOOPBACK, "--json"
        )
        stack.callback(node.kill)
        wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
        away = (packed / "tokenizer").rename(tmp_path / "away")
        argv = ("--join", json.loads(node.stdout)["join"], "--listen", LOOPBACK, "--jurisdiction", "DE")
        peer = Peer(tmp_path / "state", *argv, "--data", text, "--max-rounds", 1)
        stack.callback(peer.kill)
        peer.wait_for(events.Note, lambda note: note.is_warning and "nobody gives the model's tokenizer" in note.text)
        away.rename(packed / "tokenizer")
        assert peer.end() == 0, peer.stderr
        assert peer.round == 1, peer.stderr
    assert (peer.state / "shared-base/tokenizer.json").read_text() == (packed / "tokenizer/tokenizer.json").read_text()
    assert not list(peer.state.rglob("*.tokens.bin")), "it has text of its own"

"""Tests how a real peer with text of its own gets the model's files: weights, buffers, tokenizer and licence."""

from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import pytest
from safetensors.torch import load_file

from peers.data.shards.layout import Shard
from swarm import events
from swarm.charter import files
from tests.command_line import tapestry
from tests.long import LAB
from tests.processes.charters import SHORT_ROUNDS
from tests.processes.commands import Peer, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer
from tests.unit.peers.models.architectures import BOS, write_tiny_checkpoint


def start_run(cleanup: ExitStack, folder: Path, *found_options: object) -> str:
    """Found an open run, start its server, and return the server's address."""
    tapestry("found", folder / "run", "--name", "x", "--open", "--keep-training", *SHORT_ROUNDS, *found_options)
    server = start_bootstrap(cleanup, folder / "server", folder / "run/charter.toml", "--json")
    return wait_for_bootstrap(server)["join"]


def start_peer_with_text(cleanup: ExitStack, folder: Path, address: str, *options: object) -> Peer:
    data = write_labelled_text(folder / "text", "ada")
    return start_peer(cleanup, folder / "state", "--join", address, "--jurisdiction", "DE", "--data", data, *options)


@pytest.mark.usefixtures("slow_steps")
def test_all_of_an_adopted_model_reaches_the_shared_base_and_the_bundle(cleanup: ExitStack, tmp_path: Path) -> None:
    """A bundle is the file with which a peer takes everything home when it leaves a run (`tapestry exit`)."""
    model = write_tiny_checkpoint("gemma4_text", tmp_path / "model")
    # `found` splits only larger models into fragments. Here each of the two rounds trains one.
    small_chunks = patch("peers.founding.presets.usual_chunk_elements", return_value=1024)
    two_fragments = patch("peers.founding.presets.usual_fragments", return_value=2)
    with small_chunks, two_fragments:
        address = start_run(cleanup, tmp_path, "--adopt", model)
    assert files.read(tmp_path / "run/charter.toml").charter.training.fragments == 2

    peer = start_peer_with_text(cleanup, tmp_path, address, "--max-rounds", 2)
    assert peer.end() == 0, peer.stderr
    run_id = run_json("exit", peer.state, "--out", tmp_path / "bundle")["run_id"]
    tapestry("exit", "restore", tmp_path / "bundle", "--run-id", run_id, "--out", tmp_path / "restored")
    tapestry("export", tmp_path / "restored/state", "--out", tmp_path / "export", "--dtype", "float32")

    # The peer has packed its text with the model's tokenizer, which begins a document with BOS.
    assert Shard(tmp_path / "state.packed/text/shard-0-000000").tokens_T[0] == BOS

    # Every copy of the model has the untrained buffer, float32 weights, and the original's other files.
    buffer = "model.layers.0.layer_scalar"
    original = load_file(model / "model.safetensors")
    for folder in (peer.state / "shared-base", tmp_path / "restored/state/shared-base", tmp_path / "export"):
        tensors = load_file(folder / "model.safetensors")
        assert tensors[buffer].equal(original[buffer])
        assert {tensor.element_size() for tensor in tensors.values()} == {4}
        for name in ("LICENSE", "generation_config.json", "chat_template.jinja", "tokenizer.json"):
            assert (folder / name).read_bytes() == (model / name).read_bytes()


@LAB
def test_weights_in_a_snapshot_of_links_are_not_downloaded(cleanup: ExitStack, tmp_path: Path) -> None:
    """Hugging Face's cache stores a model as a "snapshot" folder of links to "blobs"."""
    snapshot = tmp_path / "snapshot"
    snapshot.mkdir()
    for blob in write_tiny_checkpoint("qwen3_moe", tmp_path / "blobs").iterdir():
        (snapshot / blob.name).symlink_to(Path("..", "blobs", blob.name))
    address = start_run(cleanup, tmp_path, "--adopt", snapshot)

    peer = start_peer_with_text(cleanup, tmp_path, address, "--max-rounds", 2, "--adopt", snapshot)

    assert peer.end() == 0, peer.stderr
    ready = peer.events_of(events.StateReady)[0]
    assert ready.source == "disk"
    assert ready.bytes_received == 0
    assert not list(peer.state.glob("brought*")), "the temporary copy of the weights must be removed"

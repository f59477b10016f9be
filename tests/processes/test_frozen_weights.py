"""Tests how real peers and commands get the frozen weights of a run that trains only a LoRA adapter.

The weights come from the bootstrap node, or from a local folder given with `--adopt`.
"""

import shutil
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
from tests.processes.charters import SHORT_ROUNDS
from tests.processes.commands import Peer, run_json, unwrap, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer
from tests.unit.corpora.frozen_weights import flip_first_bit
from tests.unit.peers.models.checkpoints import write_llama_checkpoint

ROUNDS = 2


class AdapterRun:
    """An open run that trains an adapter on the checkpoint in the folder `model`."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self._folder = folder
        self._cleanup = cleanup
        self._text = write_labelled_text(folder / "text", "ada")
        self.model = write_llama_checkpoint(folder / "model")
        training = ("--lora", 4, "--keep-training", *SHORT_ROUNDS)
        tapestry("found", folder / "run", "--name", "x", "--open", "--adopt", self.model, *training)
        self.charter = folder / "run/charter.toml"

    def move_model(self) -> Path:
        """Move the checkpoint away from where `found` saw it, so that a process finds it only through `--adopt`."""
        return self.model.rename(self._folder / "moved")

    def start_server(self, *options: object) -> Peer:
        return start_bootstrap(self._cleanup, self._folder / "server", self.charter, "--json", *options)

    def start_peer(self, server: Peer, *options: object) -> Peer:
        joining = ("--join", wait_for_bootstrap(server)["join"], "--jurisdiction", "DE")
        training = ("--data", self._text, "--max-rounds", ROUNDS)
        return start_peer(self._cleanup, self._folder / "state", *joining, *training, *options)


@pytest.fixture
def run(cleanup: ExitStack, tmp_path: Path) -> AdapterRun:
    return AdapterRun(tmp_path, cleanup)


@LONG
@pytest.mark.usefixtures("slow_steps")
def test_a_peer_gets_the_weights_from_the_bootstrap_node_and_trains(run: AdapterRun) -> None:
    server = run.start_server()

    peer = run.start_peer(server, "--frozen", "nf4")

    assert peer.end() == 0, peer.stderr
    assert peer.round == ROUNDS, peer.stderr
    assert peer.events_of(events.TrainerSetUp)[0].reason.startswith("frozen weights in NF4;")
    assert peer.events_of(events.UpdateReady)[0].steps > 0
    trainer_output = "".join(log.read_text() for log in peer.state.rglob(OUTPUT))
    assert "kernels" not in peer.stderr + trainer_output, "no library may complain about missing kernels"

    # Both keep the frozen weights in their state folders, and the peer has saved the run's adapter.
    model = files.read(peer.state / "charter.toml").charter.model
    for state in (peer.state, server.state):
        assert frozen_of(state, model) == state / "frozen"
    latest = verify_base(peer.state, None)
    assert is_adapter_of(peer.state / "shared-base", model, latest.base_N)


@LAB
def test_adopted_weights_are_linked_and_never_used_as_initial_weights(run: AdapterRun) -> None:
    moved_model = run.move_model()
    server = run.start_server("--plain")

    peer = run.start_peer(server, "--adopt", moved_model)

    assert peer.end() == 0, peer.stderr
    assert peer.round == ROUNDS, peer.stderr
    assert "taking the first weights" not in peer.output
    assert not (server.state / "frozen").exists()
    assert not any("come from" in note.text and "frozen" in note.text for note in peer.events_of(events.Note))
    assert peer.events_of(events.CharterReady)[0].trust == "first use"


@LAB
def test_wrong_adopted_weights_stop_the_peer_and_the_bootstrap_node(
    run: AdapterRun, cleanup: ExitStack, tmp_path: Path
) -> None:
    damaged_model = shutil.copytree(run.model, tmp_path / "other")
    damaged_file = min(damaged_model.glob("*.safetensors"))
    flip_first_bit(damaged_file)
    expected_error = f"{damaged_file} has other content than the charter's"

    peer = run.start_peer(run.start_server(), "--adopt", damaged_model)
    assert peer.end() == 1
    assert expected_error in unwrap(peer.stderr)

    second_server = start_bootstrap(cleanup, tmp_path / "second", run.charter, "--anyway", "--adopt", damaged_model)
    assert second_server.end() == 1
    assert expected_error in unwrap(second_server.stderr)


@LAB
def test_a_command_gets_the_weights_from_a_plain_node_through_the_invite(
    run: AdapterRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    cache = tmp_path / "cache/tapestry/frozen"
    server = run.start_server("--plain", "--adopt", run.move_model())
    wait_for_bootstrap(server)
    invite = (server.state / "invite").read_text()

    # Exporting only the adapter needs no frozen weights.
    tapestry("export", invite, "--out", tmp_path / "adapter", "--format", "peft", "--round", 0)
    assert not cache.exists()

    # Sampling downloads them into the cache.
    tapestry("sample", invite, "The river", "--round", 0)
    (cached_config,) = cache.glob("*/config.json")

    # Exporting the merged model downloads whatever the cache lacks.
    cached_config.unlink()
    tapestry("export", invite, "--out", tmp_path / "merged", "--round", 0)
    assert cached_config.exists()
    assert list((tmp_path / "merged").glob("*.safetensors"))

    # The adapter is untrained, so the merged model is as good as the original.
    (tmp_path / "held.txt").write_text("The old river holds a small bright stone.")
    scores = run_json("eval", tmp_path / "merged", "--text", tmp_path / "held.txt")
    assert scores["loss"] == pytest.approx(scores["round0"]["loss"], rel=1e-3)

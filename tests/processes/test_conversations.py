"""Tests that a real peer trains on conversations, either its own or those that the run provides."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.long import LAB
from tests.processes.commands import Peer, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer
from tests.unit.peers.data.conversation_files import conversation_row, numbered_conversations, write_json_lines
from tests.unit.peers.models.chat_tokenizers import add_chat_template
from tests.unit.peers.models.checkpoints import write_llama_checkpoint

ROUNDS = 3
ONE_TOO_LONG = "1 of 301"
"""Of the conversations in `data` that have an answer, one has a prompt that is longer than a sequence."""


@pytest.fixture
def model(tmp_path: Path) -> Path:
    return add_chat_template(write_llama_checkpoint(tmp_path / "model"))


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A data folder with some text, 300 good conversations, one without an answer, and one that is too long."""
    folder = write_labelled_text(tmp_path / "data", "ada")
    write_json_lines(
        folder / "chat.jsonl",
        [*numbered_conversations(300), conversation_row("no answer"), conversation_row("?" * 200, "!")],
    )
    policy = folder / "policy.toml"
    policy.write_text(policy.read_text().replace('"*.txt"', '"*.txt", "*.jsonl"'))
    return folder


def found_run(folder: Path, model: Path, *options: object) -> list[str]:
    """Found an open run in `folder/run`, and return the warnings of `tapestry found`."""
    training = ("--sequence-length", 64, "--batch-size", 4, "--round-seconds", 1, "--inner-lr", 3e-3, "--keep-training")
    return run_json("found", folder / "run", "--name", "x", "--open", "--adopt", model, *training, *options)["warnings"]


def train(cleanup: ExitStack, folder: Path, *options: object) -> Peer:
    """Take one peer through `ROUNDS` rounds of the run, and check that its held-out loss falls."""
    server = start_bootstrap(cleanup, folder / "server", folder / "run/charter.toml", "--json")
    joining = ("--join", wait_for_bootstrap(server)["join"], "--jurisdiction", "DE")
    peer = start_peer(cleanup, folder / "state", *joining, "--max-rounds", ROUNDS, *options)
    assert peer.end() == 0, peer.stderr
    assert peer.round == ROUNDS, peer.stderr

    losses = [event.loss for event in peer.events_of(events.HeldOutLoss)]
    assert losses[-1] < losses[0]
    return peer


def notes_of(peer: Peer) -> str:
    return "\n".join(note.text for note in peer.events_of(events.Note))


@LAB
def test_a_peer_trains_an_adapter_on_its_own_conversations_and_counts_unusable_ones(
    model: Path, data: Path, cleanup: ExitStack, tmp_path: Path
) -> None:
    warnings = found_run(tmp_path, model, "--lora", 4)

    peer = train(cleanup, tmp_path, "--data", data)

    assert not any(ONE_TOO_LONG in warning for warning in warnings), "the founder never sees a peer's own data"
    assert f"prompt alone fills the context: {ONE_TOO_LONG}" in notes_of(peer)
    assert "have no answer: 1" in notes_of(peer)


@LAB
def test_a_peer_trains_all_weights_on_the_runs_conversations_and_counts_those_that_do_not_fit(
    model: Path, data: Path, cleanup: ExitStack, tmp_path: Path
) -> None:
    run_json("corpus", "pack", data, "--out", tmp_path / "corpus", "--tokenizer", model)
    warnings = found_run(tmp_path, model, "--corpus", tmp_path / "corpus")

    peer = train(cleanup, tmp_path)

    assert any(ONE_TOO_LONG in warning for warning in warnings)
    assert f"prompt alone fills the context: {ONE_TOO_LONG}" in notes_of(peer)
    assert "have no answer: 1" not in notes_of(peer), "packing has left that conversation out already"

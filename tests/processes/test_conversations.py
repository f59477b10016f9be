"""A peer trains on the answers of conversations: on its own ones, and on those that the run provides."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.command_line import tapestry
from tests.long import LAB
from tests.processes.commands import Peer, RunningCommand, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import write_labelled_text
from tests.unit.peers.data.conversation_files import conversation_row, numbered_conversations, write_json_lines
from tests.unit.peers.models.chat_tokenizers import add_chat_template
from tests.unit.peers.models.checkpoints import write_llama_checkpoint


@LAB
@pytest.mark.parametrize("whose", ["own", "provided"])
def test_a_peer_trains_on_conversations_and_counts_those_that_do_not_fit(whose: str, tmp_path: Path) -> None:
    """Its own ones train an adapter, and the run's ones all weights."""
    model = add_chat_template(write_llama_checkpoint(tmp_path / "model"))
    data = write_labelled_text(tmp_path / "data", "ada")
    write_json_lines(
        data / "chat.jsonl",
        [*numbered_conversations(300), conversation_row("no answer"), conversation_row("?" * 200, "!")],
    )
    (data / "policy.toml").write_text((data / "policy.toml").read_text().replace('"*.txt"', '"*.txt", "*.jsonl"'))
    if whose == "own":
        of_found = ("--lora", 4)
        of_peer = ("--data", data)
    else:
        tapestry("corpus", "pack", data, "--out", tmp_path / "corpus", "--tokenizer", model)
        of_found = ("--corpus", tmp_path / "corpus")
        of_peer = ()
    small = ("--sequence-length", 64, "--batch-size", 4, "--round-seconds", 1, "--inner-lr", 3e-3)
    output = tapestry("found", tmp_path / "run", "--name", "x", "--open", "--adopt", model, *small, *of_found, "--json")
    assert any("1 of 301" in each for each in json.loads(output)["warnings"]) == (whose == "provided")
    with ExitStack() as stack:
        credentials = ("--charter", tmp_path / "run/charter.toml", "--state", tmp_path / "b")
        node = RunningCommand("bootstrap", *credentials, "--listen", LOOPBACK, "--json")
        stack.callback(node.kill)
        wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
        argv = ("--join", json.loads(node.stdout)["join"], "--listen", LOOPBACK, "--jurisdiction", "DE")
        peer = Peer(tmp_path / "state", *argv, "--max-rounds", 3, *of_peer)
        stack.callback(peer.kill)
        assert peer.end() == 0, peer.stderr
        assert peer.round == 3, peer.stderr
    notes = "\n".join(note.text for note in peer.events_of(events.Note))
    assert "prompt alone fills the context: 1 of 301" in notes
    assert ("have no answer: 1" in notes) == (whose == "own")
    losses = [each.loss for each in peer.events_of(events.HeldOutLoss)]
    assert losses[-1] < losses[0]

"""Tests a real peer with plain text, which it packs with the tokenizer of the run's corpus. It is started twice."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest
from transformers import AutoTokenizer

from peers.data.shards.manifest import read_manifest
from swarm import events
from tests.processes.charters import ANY_ROUND_COUNTS, new_key, write_model_config, write_open_charter
from tests.processes.commands import Peer, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer

INNER_STEPS = 2
BATCH_SIZE = 2
SEQUENCES_PER_ROUND = INNER_STEPS * BATCH_SIZE


def sequences_drawn(peer: Peer) -> int:
    """Return the position in its data that the peer's trainer has saved."""
    return json.loads((peer.state / "trainer" / "drawn.json").read_text())["sequences"]


class TwoStarts:
    """A run with a corpus, whose only peer has trained on its own text until round 2, and then until round 4."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self.corpus = folder / "packed"
        run_json("corpus", "pack", write_labelled_text(folder / "ada", "ada"), "--out", self.corpus)
        key = folder / "bo.key"
        peer_id = new_key(key)
        options: list[object] = ["--genesis", peer_id, "--config", write_model_config(folder), *ANY_ROUND_COUNTS]
        options += ["--corpus", self.corpus, "--share", "--chunk-elements", 4096]
        options += ["--inner-steps", INNER_STEPS, "--batch-size", BATCH_SIZE, "--sequence-length", 32]
        charter = write_open_charter(folder, "packed", key, peer_id, *options)
        server = start_bootstrap(cleanup, folder / "server", charter, "--json", "--corpus", self.corpus)
        joining = ("--join", wait_for_bootstrap(server)["join"], "--identity", key, "--jurisdiction", "DE")
        peer_options = (*joining, "--data", write_labelled_text(folder / "bo", "bo"))

        # The server cannot hand out the tokenizer until the peer has warned of that.
        hidden_tokenizer = (self.corpus / "tokenizer").rename(folder / "hidden")
        self.first = start_peer(cleanup, folder / "bo-state", *peer_options, "--max-rounds", 2)
        self.first.wait_for(
            events.Note, lambda note: note.is_warning and "nobody gives the model's tokenizer" in note.text
        )
        hidden_tokenizer.rename(self.corpus / "tokenizer")
        self.first.wait_for(events.UpdateReady)
        self.drawn_at_first_update = sequences_drawn(self.first)
        assert self.first.end() == 0, self.first.stderr
        self.first_rounds = [event.round for event in self.first.events_of(events.RoundCommitted)]

        self.second = start_peer(cleanup, folder / "bo-state", *peer_options, "--max-rounds", 4)
        assert self.second.end() == 0, self.second.stderr


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> TwoStarts:
    with ExitStack() as cleanup:
        return TwoStarts(tmp_path_factory.mktemp("packed"), cleanup)


def test_a_trainer_waits_for_the_tokenizer_of_the_runs_corpus(run: TwoStarts) -> None:
    """The sandbox's overlay file system would permanently hide a file that the trainer had looked for too early."""
    saved_tokenizer = run.first.state / "shared-base/tokenizer.json"

    assert run.first_rounds == [1, 2], run.first.stderr
    assert saved_tokenizer.read_text() == (run.corpus / "tokenizer/tokenizer.json").read_text()


def test_a_peer_with_its_own_text_does_not_download_the_corpus(run: TwoStarts) -> None:
    assert not list(run.second.state.rglob("*.tokens.bin"))


def test_text_is_packed_with_the_vocabulary_of_the_saved_model(run: TwoStarts) -> None:
    state = run.second.state

    tokenizer = AutoTokenizer.from_pretrained(state / "shared-base")
    manifest = read_manifest(state.with_suffix(".packed") / "text")

    assert len(tokenizer) == manifest.vocabulary
    assert manifest.sources[0].name == "made-up"  # the data set's name in the peer's policy


def test_a_restart_continues_in_the_data(run: TwoStarts) -> None:
    assert run.drawn_at_first_update >= SEQUENCES_PER_ROUND, "a crash then must not repeat that update's batches"
    assert run.second.events_of(events.RoundCommitted)[-1].round == 4
    assert sequences_drawn(run.second) >= 4 * SEQUENCES_PER_ROUND


def test_a_restarted_peer_still_compares_its_held_out_loss_with_round_0(run: TwoStarts) -> None:
    held_out_losses = run.second.events_of(events.HeldOutLoss)
    assert {event.round for event in held_out_losses} >= {2, 4}
    assert all(0 < event.loss < 20 for event in held_out_losses)

    held_out = run_json("status", run.second.state)["peers"][0]["held_out"]
    [score] = held_out["scores"]
    assert (score["dataset"], score["start_round"], score["round"]) == ("made-up", 0, 4)
    assert held_out["now"] < held_out["start"]

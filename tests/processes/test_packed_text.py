"""Tests a run whose tokenizer comes from a packed corpus, which is text that `tapestry corpus pack` has tokenised."""

import json
from contextlib import ExitStack
from pathlib import Path

from transformers import AutoTokenizer

from peers.data.shards.manifest import read_manifest
from swarm import events
from tests.processes.charters import ANY_ROUND_COUNTS, new_key, write_model_config, write_open_charter
from tests.processes.commands import Peer, assert_same_states, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer

INNER_STEPS = 2
BATCH_SIZE = 2
SEQUENCES_PER_ROUND = INNER_STEPS * BATCH_SIZE


def sequences_drawn(peer: Peer) -> int:
    """Return the position in its data that the peer's trainer has saved."""
    return json.loads((peer.state / "trainer" / "drawn.json").read_text())["sequences"]


def test_two_peers_train_on_packed_text_and_resume(cleanup: ExitStack, tmp_path: Path) -> None:
    corpus = tmp_path / "packed"
    run_json("corpus", "pack", write_labelled_text(tmp_path / "ada", "ada"), "--out", corpus)
    text_of_bo = write_labelled_text(tmp_path / "bo", "bo")
    ids = {name: new_key(tmp_path / f"{name}.key") for name in ("ada", "bo", "server")}
    options: list[object] = ["--genesis", ids["ada"], "--genesis", ids["bo"], "--config", write_model_config(tmp_path)]
    options += ["--corpus", corpus, "--inner-steps", INNER_STEPS, "--batch-size", BATCH_SIZE, "--sequence-length", 32]
    options += [*ANY_ROUND_COUNTS, "--chunk-elements", 4096]
    charter = write_open_charter(tmp_path, "packed", tmp_path / "ada.key", ids["ada"], *options)
    server = start_bootstrap(cleanup, tmp_path / "server", charter, "--json", "--identity", tmp_path / "server.key")
    address = wait_for_bootstrap(server)["join"]

    def start(name: str, *options: object) -> Peer:
        joining = ("--join", address, "--identity", tmp_path / f"{name}.key", "--jurisdiction", "DE")
        return start_peer(cleanup, tmp_path / f"{name}-state", *joining, *options)

    def train_until(last_round: int) -> tuple[Peer, Peer]:
        """Ada trains on the corpus. Bo has plain text, which his peer packs with the corpus's tokenizer."""
        ada = start("ada", "--data", corpus, "--max-rounds", last_round)
        bo = start("bo", "--data", text_of_bo, "--adopt", corpus / "tokenizer", "--max-rounds", last_round)
        ada.wait_for(events.UpdateReady)
        assert sequences_drawn(ada) >= SEQUENCES_PER_ROUND, "a crash now must not repeat this update's batches"
        for peer in (ada, bo):
            assert peer.end() == 0, peer.stderr
        assert_same_states(ada, bo)
        return ada, bo

    train_until(2)
    ada, bo = train_until(4)

    # The second start has continued in the data where the first had ended.
    assert ada.events_of(events.RoundCommitted)[-1].round == 4
    for peer in (ada, bo):
        assert sequences_drawn(peer) >= 4 * SEQUENCES_PER_ROUND
    held_out_losses = bo.events_of(events.HeldOutLoss)
    assert {event.round for event in held_out_losses} >= {2, 4}
    assert all(0 < event.loss < 20 for event in held_out_losses)

    # Bo still compares with round 0, which he scored in his first start. Ada's corpus has too few tokens for that.
    held_out = run_json("status", bo.state)["peers"][0]["held_out"]
    [score] = held_out["scores"]
    assert (score["dataset"], score["start_round"], score["round"]) == ("made-up", 0, 4)
    assert held_out["now"] < held_out["start"]
    assert any("no held-out loss for made-up" in note.text for note in ada.events_of(events.Note))

    # The saved model has a tokenizer that transformers loads, and bo's text was packed with the same vocabulary.
    tokenizer = AutoTokenizer.from_pretrained(ada.state / "shared-base")
    manifest_of_bo = read_manifest(tmp_path / "bo-state.packed" / "text")
    assert len(tokenizer) == manifest_of_bo.vocabulary
    assert manifest_of_bo.sources[0].name == "made-up"  # the data set's name in bo's policy

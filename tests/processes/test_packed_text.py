"""A run that begins with a packed corpus: its tokens, its peers, and a model that `transformers` loads with them."""

import json
from pathlib import Path

from transformers import AutoTokenizer

from peers.data.shards.manifest import read_manifest
from swarm import events
from tests.processes.commands import Peer, RunningCommand, digests_by_round, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL, write_labelled_text


def test_two_peers_train_on_packed_text_and_resume(tmp_path: Path) -> None:
    for name in ("ada", "bo"):
        write_labelled_text(tmp_path / name, name)
    run_json("corpus", "pack", tmp_path / "ada", "--out", tmp_path / "packed")
    keys = {name: run_json("keys", "new", tmp_path / f"{name}.key")["peer_id"] for name in ("ada", "bo", "boot")}
    (tmp_path / "model.json").write_text(json.dumps(TINY_MODEL))
    charter = tmp_path / "charter.toml"
    run_json(
        *("charter", "new", charter, "--name", "packed", "--region", "eu=DE", "--founder", keys["ada"], "--open"),
        *("--genesis", keys["ada"], "--genesis", keys["bo"], "--config", tmp_path / "model.json"),
        *("--corpus", tmp_path / "packed", "--inner-steps", 2, "--batch-size", 2, "--sequence-length", 32),
        *("--min-contributors", 1, "--single-update-may-cross", "--chunk-elements", 4096),
    )
    run_json("charter", "sign", charter, "--identity", tmp_path / "ada.key")
    node = RunningCommand(
        *("bootstrap", "--json", "--charter", charter, "--identity", tmp_path / "boot.key"),
        *("--state", tmp_path / "boot", "--listen", LOOPBACK),
    )
    peers: list[Peer] = []
    try:
        wait_for("the bootstrap node", lambda: "\n" in node.stdout)
        join = json.loads(node.stdout)["join"]

        def start(name: str, rounds: int) -> Peer:
            """Ada has the corpus. Bo has text of his own, which his peer packs."""
            text = ("packed",) if name == "ada" else ("bo", "--adopt", tmp_path / "packed" / "tokenizer")
            return Peer(
                *(tmp_path / f"{name}-state", "--join", join, "--data", tmp_path / text[0], *text[1:]),
                *("--identity", tmp_path / f"{name}.key", "--jurisdiction", "DE", "--listen", LOOPBACK),
                *("--max-rounds", rounds),
            )

        for rounds in (2, 4):
            peers = [start("ada", rounds), start("bo", rounds)]
            peers[0].wait_for(events.UpdateReady)
            saved = json.loads((peers[0].state / "trainer" / "drawn.json").read_text())
            assert saved["sequences"] >= 2 * 2, "a crash now must not repeat this update's batches"
            for peer in peers:
                assert peer.end() == 0, peer.stderr
            assert all(len(each) == 1 for each in digests_by_round(*peers).values())
        assert peers[0].events_of(events.RoundCommitted)[-1].round == 4
        for name in ("ada", "bo"):
            drawn = json.loads((tmp_path / f"{name}-state" / "trainer" / "drawn.json").read_text())
            assert drawn["sequences"] >= 4 * 2 * 2  # the second start resumed where the first had ended
        losses = peers[1].events_of(events.HeldOutLoss)
        assert {each.round for each in losses} >= {2, 3}
        assert all(0 < each.loss < 20 for each in losses)
        tokenizer = AutoTokenizer.from_pretrained(tmp_path / "ada-state" / "shared-base")
        own = read_manifest(tmp_path / "bo-state.packed" / "text")
        assert len(tokenizer) == own.vocabulary
        assert own.sources[0].name == "made-up"
    finally:
        for running in (*peers, node):
            running.kill()

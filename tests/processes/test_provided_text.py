"""Two peers without data of their own: the run's text comes from a bootstrap node and from each other."""

import json
import re
import signal
from pathlib import Path

import pytest

from swarm import events
from tests.processes.commands import Peer, RunningCommand, digests_by_round, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL, write_labelled_text


@pytest.fixture
def charter(tmp_path: Path) -> Path:
    """The charter of an open run that provides one corpus."""
    write_labelled_text(tmp_path / "text", "ada")
    run_json("corpus", "pack", tmp_path / "text", "--out", tmp_path / "packed", "--name", "laws")
    keys = {name: run_json("keys", "new", tmp_path / f"{name}.key")["peer_id"] for name in ("ada", "boot")}
    (tmp_path / "model.json").write_text(json.dumps(TINY_MODEL))
    charter = tmp_path / "charter.toml"
    run_json(
        *("charter", "new", charter, "--name", "provided", "--region", "eu=DE", "--founder", keys["ada"], "--open"),
        *("--genesis", keys["ada"], "--config", tmp_path / "model.json"),
        *("--corpus", tmp_path / "packed", "--share", "--inner-steps", 2, "--batch-size", 2, "--sequence-length", 32),
        *("--min-contributors", 1, "--single-update-may-cross", "--chunk-elements", 4096),
    )
    run_json("charter", "sign", charter, "--identity", tmp_path / "ada.key")
    return charter


def test_peers_without_data_train_on_the_runs_text(charter: Path, tmp_path: Path) -> None:
    node = RunningCommand(
        *("bootstrap", "--json", "--charter", charter, "--identity", tmp_path / "boot.key"),
        *("--corpus", tmp_path / "packed", "--state", tmp_path / "boot", "--listen", LOOPBACK),
    )
    peers: list[Peer] = []
    try:
        wait_for("the bootstrap node", lambda: "\n" in node.stdout)
        printed = json.loads(node.stdout)

        argv = (
            "--join",
            printed["join"],
            "--identity",
            tmp_path / "ada.key",
            "--jurisdiction",
            "DE",
            "--listen",
            LOOPBACK,
        )
        peers.append(first := Peer(tmp_path / "ada", *argv, "--max-rounds", 2))
        assert first.end() == 0, first.stderr
        assert first.round == 2, first.stderr
        assert first.events_of(events.PolicyInForce)[0].label == "open"

        # The second start reuses the shards of the first. An invite is all that a volunteer needs.
        peers.append(ada := Peer(tmp_path / "ada", *argv))
        ada.wait_for(events.StateReady)
        peers.append(
            volunteer := Peer(tmp_path / "volunteer", printed["invite"], "--listen", LOOPBACK, subcommand="join")
        )
        ada.wait_for(events.FirstCounted)
        ada.wait_for_round(volunteer.wait_for(events.FirstCounted).round)
        assert volunteer.end(signal.SIGINT) == 0
        assert all(len(each) == 1 for each in digests_by_round(*peers).values())
        assert "text that the run brings" in volunteer.stdout
        assert re.search(r"given so far: [1-9]\d* rounds? counted", volunteer.stdout)
        sent = [json.loads(line)["kind"] for line in (tmp_path / "boot" / "ledger.jsonl").read_text().splitlines()]
        assert "corpus" in sent
        assert "update" not in sent
        assert run_json("audit", "verify", tmp_path / "boot")["summary"].startswith("Text has left this machine")
    finally:
        for running in (*peers, node):
            running.kill()


def test_a_run_that_provides_no_text_says_what_is_missing(tmp_path: Path) -> None:
    keys = {name: run_json("keys", "new", tmp_path / f"{name}.key")["peer_id"] for name in ("ada", "boot")}
    (tmp_path / "model.json").write_text(json.dumps(TINY_MODEL))
    charter = tmp_path / "charter.toml"
    run_json(
        *("charter", "new", charter, "--name", "bare", "--region", "eu=DE", "--founder", keys["ada"], "--open"),
        *("--genesis", keys["ada"], "--config", tmp_path / "model.json"),
    )
    run_json("charter", "sign", charter, "--identity", tmp_path / "ada.key")
    node = RunningCommand(
        *("bootstrap", "--json", "--charter", charter, "--identity", tmp_path / "boot.key"),
        *("--state", tmp_path / "boot", "--listen", LOOPBACK),
    )
    try:
        wait_for("the bootstrap node", lambda: "\n" in node.stdout)
        peer = Peer(tmp_path / "new", "--join", json.loads(node.stdout)["join"], "--listen", LOOPBACK)
        assert peer.end() == 1
        assert "bare provides no text of its own: give --data, a folder of text with a policy.toml" in peer.stderr
    finally:
        node.kill()

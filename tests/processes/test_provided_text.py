"""Two peers without data of their own: the run's text comes from a bootstrap node and from each other."""

import json
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from swarm import events
from tests.processes.conftest import LOOPBACK
from tests.processes.papers import MODEL, write_data
from tests.processes.processes import Peer, Running, digests_of, tapestry, wait_for

BEYOND_IMPORTS_S = 10.0
"""Seconds to join beside imports and one round."""


def done(*words: object) -> dict[str, Any]:
    result = tapestry(*words, "--json")
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


@pytest.fixture
def charter(tmp_path: Path) -> Path:
    """The charter of an open run that provides one corpus."""
    write_data(tmp_path / "text", "ada")
    done("corpus", "pack", tmp_path / "text", "--out", tmp_path / "packed", "--name", "laws")
    keys = {name: done("keys", "new", tmp_path / f"{name}.key")["peer_id"] for name in ("ada", "bo", "boot")}
    (tmp_path / "model.json").write_text(json.dumps(MODEL))
    charter = tmp_path / "charter.toml"
    done(
        *("charter", "new", charter, "--name", "provided", "--region", "eu=DE", "--founder", keys["ada"], "--open"),
        *("--genesis", keys["ada"], "--genesis", keys["bo"], "--config", tmp_path / "model.json"),
        *("--corpus", tmp_path / "packed", "--share", "--inner-steps", 2, "--batch-size", 2, "--sequence-length", 32),
        *("--min-contributors", 1, "--single-update-may-cross", "--chunk-elements", 4096),
    )
    done("charter", "sign", charter, "--identity", tmp_path / "ada.key")
    return charter


def test_peers_without_data_train_on_the_runs_text(charter: Path, tmp_path: Path) -> None:
    node = Running(
        *("bootstrap", "--json", "--charter", charter, "--identity", tmp_path / "boot.key"),
        *("--corpus", tmp_path / "packed", "--state", tmp_path / "boot", "--listen", LOOPBACK),
    )
    peers: list[Peer] = []
    try:
        wait_for("the bootstrap node", lambda: "\n" in node.stdout)
        join = json.loads(node.stdout)["join"]

        def start(name: str, rounds: int) -> Peer:
            return Peer(
                *(tmp_path / f"{name}-state", "--join", join, "--identity", tmp_path / f"{name}.key"),
                *("--jurisdiction", "DE", "--listen", LOOPBACK, "--max-rounds", rounds),
            )

        for rounds in (2, 4):  # the second start goes on with the shards of the first
            peers = [start("ada", rounds), start("bo", rounds)]
            for peer in peers:
                assert peer.end() == 0, peer.stderr
            assert all(len(each) == 1 for each in digests_of(*peers).values())
            assert peers[0].happened(events.RoundCommitted)[-1].round == rounds
            assert peers[0].happened(events.PolicyInForce)[0].label == "open"
        sent = [json.loads(line)["kind"] for line in (tmp_path / "boot" / "ledger.jsonl").read_text().splitlines()]
        assert "corpus" in sent and "update" not in sent
    finally:
        for running in (*peers, node):
            running.kill()


def test_an_invite_is_all_that_a_volunteer_needs(charter: Path, tmp_path: Path) -> None:
    node = Running(
        *("bootstrap", "--json", "--charter", charter, "--identity", tmp_path / "boot.key"),
        *("--corpus", tmp_path / "packed", "--state", tmp_path / "boot", "--listen", LOOPBACK),
    )
    running: list[Running] = [node]
    try:
        wait_for("the bootstrap node", lambda: "\n" in node.stdout)
        told = json.loads(node.stdout)
        for name in ("ada", "bo"):
            words = ("--join", told["join"], "--identity", tmp_path / f"{name}.key", "--listen", LOOPBACK)
            running.append(Peer(tmp_path / f"{name}-state", *words))
        volunteer = Peer(tmp_path / "volunteer", told["invite"], by="join")
        running.append(volunteer)
        counted = volunteer.wait_for(events.FirstCounted)
        # The trainer imports while the node's process looks at the run; both take as long as the machine is busy.
        imports_s = max(counted.imports_s, counted.trainer_imports_s)
        assert counted.seconds - imports_s <= BEYOND_IMPORTS_S + counted.round_s, counted
        assert volunteer.end(signal.SIGINT) == 0
        assert "text that the run brings" in volunteer.stdout
        assert re.search(r"given so far: [1-9]\d* rounds? counted", volunteer.stdout)
    finally:
        for each in running:
            each.kill()


def test_a_run_that_provides_no_text_says_what_is_missing(tmp_path: Path) -> None:
    keys = {name: done("keys", "new", tmp_path / f"{name}.key")["peer_id"] for name in ("ada", "boot")}
    (tmp_path / "model.json").write_text(json.dumps(MODEL))
    charter = tmp_path / "charter.toml"
    done(
        *("charter", "new", charter, "--name", "bare", "--region", "eu=DE", "--founder", keys["ada"], "--open"),
        *("--genesis", keys["ada"], "--config", tmp_path / "model.json"),
    )
    done("charter", "sign", charter, "--identity", tmp_path / "ada.key")
    node = Running(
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

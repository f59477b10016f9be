"""Tests real peers whose trainers keep training during rounds, with a model that is averaged in fragments."""

import json
import signal
from pathlib import Path

from swarm import events
from tests.processes.commands import STAND_IN_TRAINER, Peer, RunningCommand, digests_by_round, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL, write_labelled_text

FRAGMENTS = 4


def test_peers_commit_fragments_while_training_and_a_killed_one_rejoins(tmp_path: Path) -> None:
    for name in ("ada", "bo"):
        write_labelled_text(tmp_path / name, name)
    keys = {name: run_json("keys", "new", tmp_path / f"{name}.key")["peer_id"] for name in ("ada", "bo", "boot")}
    (tmp_path / "model.json").write_text(json.dumps(TINY_MODEL))
    charter = tmp_path / "charter.toml"
    made = run_json(
        *("charter", "new", charter, "--name", "beside", "--region", "eu=DE", "--founder", keys["ada"], "--open"),
        *("--genesis", keys["ada"], "--genesis", keys["bo"], "--witness", keys["boot"]),
        *("--config", tmp_path / "model.json", "--inner-steps", 40, "--batch-size", 2, "--sequence-length", 32),
        *("--min-contributors", 1, "--single-update-may-cross", "--chunk-elements", 256),
        *("--no-wait", "--fragments", FRAGMENTS),
    )
    assert (made["waits"], made["fragments"]) == (False, FRAGMENTS)
    assert "trainers continue meanwhile" in made["pacing"]
    run_json("charter", "sign", charter, "--identity", tmp_path / "ada.key")
    node = RunningCommand(
        *("bootstrap", "--json", "--charter", charter, "--identity", tmp_path / "boot.key"),
        *("--state", tmp_path / "boot", "--listen", LOOPBACK),
    )
    running: list[RunningCommand] = [node]
    try:
        wait_for("the bootstrap node", lambda: "\n" in node.stdout)
        join = json.loads(node.stdout)["join"]

        def start(name: str, *more: str) -> Peer:
            peer = Peer(
                *(tmp_path / f"{name}-state", "--join", join, "--data", tmp_path / name, "--jurisdiction", "DE"),
                *("--identity", tmp_path / f"{name}.key", "--listen", LOOPBACK, *more),
            )
            running.append(peer)
            return peer

        ada = start("ada", *STAND_IN_TRAINER)
        bo = start("bo")
        first = bo.wait_for(events.FirstCounted).round
        bo.wait_for(
            events.RoundCommitted, lambda event: event.round > first + FRAGMENTS and bo.id in event.contributors
        )
        bo.kill()
        ada.wait_for_round(ada.round + 1)  # ada and the witness are a quorum
        bo = start("bo")
        bo.wait_for(events.RoundCommitted, lambda event: bo.id in event.contributors)
        bo.wait_for_round(bo.round + FRAGMENTS)
        assert all(len(each) == 1 for each in digests_by_round(ada, bo).values())
        assert ada.end(signal.SIGINT) == 0
        assert bo.end(signal.SIGINT) == 0
    finally:
        for each in running:
            each.kill()

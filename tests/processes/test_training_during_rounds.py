"""Tests a real peer whose trainer has two ranks, one for each device, and keeps training during rounds (`--no-wait`).

The model is split into fragments, and each round averages one of them. The run provides a corpus.
"""

import os
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.processes.charters import ANY_ROUND_COUNTS, new_key, write_model_config
from tests.processes.commands import (
    STAND_IN_TRAINER,
    Peer,
    assert_same_states,
    descendants,
    run_json,
    stand_in_paused,
    wait_for_bootstrap,
)
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer

FRAGMENTS = 4
TWO_RANKS = ("--device", "cpu", "--devices", 2)


def write_charter(folder: Path, corpus: Path) -> Path:
    """Write the keys and the charter of an open run with the peers ada and bo, whose server is a third voter."""
    ids = {name: new_key(folder / f"{name}.key") for name in ("ada", "bo", "server")}
    charter = folder / "charter.toml"
    options: list[object] = ["--name", "beside", "--region", "eu=DE", "--founder", ids["ada"], "--open"]
    options += ["--genesis", ids["ada"], "--genesis", ids["bo"], "--witness", ids["server"], *ANY_ROUND_COUNTS]
    options += ["--config", write_model_config(folder), "--inner-steps", 16, "--batch-size", 2, "--sequence-length", 32]
    options += ["--chunk-elements", 256, "--no-wait", "--fragments", FRAGMENTS, "--corpus", corpus, "--share"]

    report = run_json("charter", "new", charter, *options)
    assert report["waits"] is False
    assert report["fragments"] == FRAGMENTS
    assert "trainers continue meanwhile" in report["pacing"]

    run_json("charter", "sign", charter, "--identity", folder / "ada.key")
    return charter


def pid_of_rank(peer: Peer, rank: int) -> int:
    for pid in descendants(peer.pid):
        environment = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
        if f"RANK={rank}".encode() in environment:
            return pid
    raise AssertionError(f"the trainer has no rank {rank}")


def assert_each_rank_holds(share: str, peer: Peer) -> None:
    set_up = peer.events_of(events.TrainerSetUp)[0]
    assert f"each of 2 ranks with {share} of the model" in set_up.reason
    assert set_up.name.startswith("2 x ")


def assert_has_sent_text_but_no_update(server: Peer) -> None:
    sent_kinds = {entry["kind"] for entry in server.ledger()}
    assert "corpus" in sent_kinds
    assert "update" not in sent_kinds
    assert run_json("audit", "verify", server.state)["summary"].startswith("Text has left this machine")


@pytest.mark.usefixtures("slow_steps")
def test_two_ranks_commit_fragments_as_one_peer_and_rejoin_after_one_is_killed(
    cleanup: ExitStack, tmp_path: Path
) -> None:
    text = write_labelled_text(tmp_path / "text", "ada")
    corpus = tmp_path / "packed"
    run_json("corpus", "pack", text, "--out", corpus)
    charter = write_charter(tmp_path, corpus)
    server_options = ("--json", "--identity", tmp_path / "server.key", "--corpus", corpus)
    server = start_bootstrap(cleanup, tmp_path / "server", charter, *server_options)
    joining = ("--join", wait_for_bootstrap(server)["join"], "--jurisdiction", "DE")

    def start(name: str, *options: object) -> Peer:
        return start_peer(cleanup, tmp_path / name, *joining, "--identity", tmp_path / f"{name}.key", *options)

    # Bo, who has the built-in trainer and no data, takes part until every fragment has had a round.
    bo = start("bo", *TWO_RANKS, "--split", "whole")
    bo.wait_for(events.TrainerSetUp)
    ada = start("ada", "--data", text, *STAND_IN_TRAINER)
    ada.wait_for(events.FirstCounted)
    first_round = bo.wait_for_updates_of([ada.id, bo.id]).round
    bo.wait_for_own_update(after_round=first_round + FRAGMENTS)
    assert_same_states(ada, bo)
    assert_each_rank_holds("all", bo)
    assert bo.events_of(events.PolicyInForce)[0].label == "open"
    assert_has_sent_text_but_no_update(server)

    # Losing one rank ends the whole peer, which says why. Without it, ada and the server are still a quorum.
    os.kill(pid_of_rank(bo, 1), signal.SIGKILL)
    assert bo.end() == 1
    assert "rank 1 of the trainer's 2 was killed (SIGKILL)" in bo.stderr
    ada.wait_for_round(ada.round + 1)

    # Bo comes back with a packed corpus as his own data, and agrees with ada on every fragment.
    with stand_in_paused(ada):
        bo = start("bo", "--data", corpus, *TWO_RANKS, "--split", "parts")
        bo.wait_for(events.TrainerSetUp)
    bo.wait_for_own_update()
    bo.wait_for_round(bo.round + FRAGMENTS)
    assert_same_states(ada, bo)
    assert_each_rank_holds("a part", bo)
    bo.wait_for_note("no held-out loss for made-up")  # the corpus has too few tokens
    assert ada.end(signal.SIGINT) == 0
    assert bo.end(signal.SIGINT) == 0, bo.stderr

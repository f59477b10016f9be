"""Tests `tapestry run rollback` with a real server and two volunteers, one of which is offline meanwhile."""

import signal
from contextlib import ExitStack
from pathlib import Path

from peers.training.state.files import STATE_FILE
from swarm import events
from swarm.identity.key import Identity
from tests.processes.commands import digests_after_round, run_in_process, run_json
from tests.processes.founded_run import FoundedRun

TRAINED_ROUNDS = 20
TARGET_ROUND = 6
"""After `TRAINED_ROUNDS`, only the server still has the checkpoint of this round."""


def test_founder_rolls_a_run_back_to_an_old_checkpoint(cleanup: ExitStack, tmp_path: Path) -> None:
    run = FoundedRun(tmp_path, cleanup, "--round-seconds", 0.25)
    server = run.bootstrap("--checkpoint-disk", 0.5)
    ada = run.train("ada")
    bo = run.train("bo")
    for peer in (ada, bo):
        peer.wait_for(events.FirstCounted)
        peer.wait_for_round(TRAINED_ROUNDS)
    assert "older checkpoints in 500 MB" in server.stderr
    assert bo.end(signal.SIGTERM) == 0
    rollback = ("run", "rollback", run.invite)

    # Only a founder may roll back.
    assert "is no founder" in run_in_process(*rollback, "--identity", run.server_key, "--round", TARGET_ROUND).stderr

    # Without a round, the command lists the checkpoints, which can be exported too.
    restorable = {row["round"]: row for row in run_json(*rollback, "--identity", run.founder_key)["restorable"]}
    assert restorable[0]["tokens"] == 0
    assert restorable[TARGET_ROUND]["tokens"] > 0
    assert restorable[TARGET_ROUND]["age_s"] > 0
    exported = run_json("export", server.state, "--round", TARGET_ROUND, "--out", tmp_path / "old")
    assert {exported["state_digest"]} == digests_after_round(TARGET_ROUND, server)

    # Roll back. The stand-in trainer has no optimizer, so an empty file stands for its saved state.
    optimizer_state = ada.state / "trainer" / STATE_FILE
    optimizer_state.touch()
    result = run_json(*rollback, "--identity", run.founder_key, "--before", TARGET_ROUND + 1)
    assert result["round"] == TARGET_ROUND
    assert result["voters"] == [server.id]
    assert result["committed"] > TARGET_ROUND
    assert result["lost_rounds"] >= TRAINED_ROUNDS - TARGET_ROUND
    assert result["lost_tokens"] > 0

    # Ada follows at once and bo on his return. Both then train on from the old checkpoint.
    bo = run.train("bo")
    for peer in (ada, bo):
        assert peer.wait_for(events.ChainSwitched).fork_round == TARGET_ROUND
    shared_round = bo.wait_for(events.RoundCommitted, lambda event: set(event.contributors) == {ada.id, bo.id})
    server.wait_for(events.RoundCommitted, lambda event: event.state_digest == shared_round.state_digest)
    assert not optimizer_state.exists(), "the optimizer's state belongs to the discarded rounds"

    short_founder_id = Identity.load(run.founder_key).peer_id[-8:]
    for output in (server.stderr, ada.stdout, bo.stdout):
        assert f"the run went back to round {TARGET_ROUND}, on the order of founder …{short_founder_id}" in output

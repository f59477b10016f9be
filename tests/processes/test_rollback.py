"""`tapestry run rollback` with a bootstrap node and volunteers, one of whom sleeps meanwhile."""

import signal
from contextlib import ExitStack
from pathlib import Path

from peers.training.state.files import STATE_FILE
from swarm import events
from swarm.identity.key import Identity
from tests.processes.commands import digests_by_round, run_in_process, run_json
from tests.processes.founded_run import FoundedRun

PAST = 6
"""A checkpoint that only the auxiliary peer still has in round 20."""


def test_founder_rolls_a_run_back_to_an_old_checkpoint(tmp_path: Path) -> None:
    with ExitStack() as stack:
        run = FoundedRun(tmp_path, stack, "--round-seconds", 0.25)
        key = tmp_path / "run-founder.key"
        server = run.bootstrap("--checkpoint-disk", 0.5)
        ada = run.train("ada")
        bo = run.train("bo")
        rollback = ("run", "rollback", run.invite, "--identity")
        for peer in (ada, bo):
            peer.wait_for(events.FirstCounted)
            peer.wait_for_round(20)
        assert "older checkpoints in 500 MB" in server.stderr
        assert bo.end(signal.SIGTERM) == 0
        assert "is no founder" in run_in_process(*rollback, tmp_path / "run/bootstrap.key", "--round", PAST).stderr
        listed = {row["round"]: row for row in run_json(*rollback, key)["restorable"]}
        assert listed[0]["tokens"] == 0 < listed[PAST]["tokens"]
        assert listed[PAST]["age_s"] > 0
        exported = run_json("export", server.state, "--round", PAST, "--out", tmp_path / "old")
        assert {exported["state_digest"]} == digests_by_round(server)[PAST]

        optimizer_state = ada.state / "trainer" / STATE_FILE
        optimizer_state.touch()
        result = run_json(*rollback, key, "--before", PAST + 1)
        assert (result["round"], result["voters"]) == (PAST, [server.id])
        assert result["committed"] > PAST
        assert result["lost_rounds"] >= 20 - PAST
        assert result["lost_tokens"] > 0
        bo = run.train("bo")
        founder = Identity.load(key).peer_id[-8:]
        for peer in (ada, bo):
            switched = peer.wait_for(events.ChainSwitched)
            assert switched.fork_round == PAST
        both = {ada.id, bo.id}
        last = bo.wait_for(events.RoundCommitted, lambda event: set(event.contributors) == both)
        server.wait_for(events.RoundCommitted, lambda event: event.state_digest == last.state_digest)
        assert not optimizer_state.exists()
        for screen in (server.stderr, ada.stdout, bo.stdout):
            assert f"the run went back to round {PAST}, on the order of founder …{founder}" in screen

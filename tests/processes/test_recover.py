"""Tests `tapestry run recover`, with which a founder appoints new voters when a run has lost its quorum."""

from contextlib import ExitStack
from pathlib import Path

from swarm import events
from tests.processes.commands import run_in_process, run_json
from tests.processes.founded_run import FoundedRun


def test_founder_recovers_the_run_after_losing_the_server(cleanup: ExitStack, tmp_path: Path) -> None:
    run = FoundedRun(tmp_path, cleanup)
    server = run.bootstrap()  # in so small a run, it is the only voter
    ada = run.train("ada")
    ada.wait_for(events.FirstCounted)
    invite_to_ada = run_json("invite", "--charter", ada.state / "charter.toml", "--address", ada.address)["invite"]
    recover = ("run", "recover", invite_to_ada)

    # The command refuses anybody but a founder, and a run that needs no recovery.
    assert "is no founder" in run_in_process(*recover, "--identity", run.server_key).stderr
    too_early = run_in_process(*recover, "--identity", run.founder_key)
    assert too_early.returncode == 1
    assert "still has its quorum" in too_early.stderr

    server.kill()
    last_committed_round = ada.round
    recovery = run_json(*recover, "--identity", run.founder_key)

    assert recovery["voters"] == [ada.id]
    assert recovery["lost_voters"] == [server.id]
    assert recovery["term"] == 1, "each recovery begins a new term"
    assert recovery["round"] >= last_committed_round
    ada.wait_for_round(recovery["round"] + 2)

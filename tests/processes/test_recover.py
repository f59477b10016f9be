"""`tapestry run recover` after the loss of the bootstrap node, with an invite to a volunteer."""

from contextlib import ExitStack
from pathlib import Path

from swarm import events
from tests.processes.commands import run_in_process, run_json
from tests.processes.founded_run import FoundedRun


def test_founder_recovers_the_run_after_losing_the_server(tmp_path: Path) -> None:
    with ExitStack() as stack:
        run = FoundedRun(tmp_path, stack)
        server = run.bootstrap()
        ada = run.train("ada")
        ada.wait_for(events.FirstCounted)
        address = ada.events_of(events.NodeStarted)[0].address
        invite = run_json("invite", "--charter", ada.state / "charter.toml", "--address", address)["invite"]
        recover = ("run", "recover", invite, "--identity")
        assert "is no founder" in run_in_process(*recover, tmp_path / "run/bootstrap.key").stderr
        refused = run_in_process(*recover, tmp_path / "run-founder.key")
        assert refused.returncode == 1
        assert "still has its quorum" in refused.stderr
        server.kill()
        last_committed = ada.round
        result = run_json(*recover, tmp_path / "run-founder.key")
        assert (result["voters"], result["lost_voters"], result["term"]) == ([ada.id], [server.id], 1)
        assert result["round"] >= last_committed
        ada.wait_for_round(result["round"] + 2)

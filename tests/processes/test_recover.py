"""`tapestry run recover` after the loss of the bootstrap node, with an invite to a volunteer."""

from contextlib import ExitStack
from pathlib import Path

from swarm import events
from tests.processes.founded_run import Founded
from tests.processes.processes import done, in_process


def test_founder_recovers_the_run_after_losing_the_server(tmp_path: Path) -> None:
    with ExitStack() as stack:
        run = Founded(tmp_path, stack)
        server = run.bootstrap()
        ada = run.train("ada")
        ada.wait_for(events.FirstCounted)
        address = ada.happened(events.NodeStarted)[0].address
        invite = done("invite", "--charter", ada.state / "charter.toml", "--address", address)["invite"]
        recover = ("run", "recover", invite, "--identity")
        assert "is no founder" in in_process(*recover, tmp_path / "run/bootstrap.key").stderr
        refused = in_process(*recover, tmp_path / "run-founder.key")
        assert refused.returncode == 1
        assert "still has its quorum" in refused.stderr
        server.kill()
        last_committed = ada.round
        result = done(*recover, tmp_path / "run-founder.key")
        assert (result["voters"], result["lost_voters"], result["term"]) == ([ada.id], [server.id], 1)
        assert result["round"] >= last_committed
        ada.wait_for_round(result["round"] + 2)

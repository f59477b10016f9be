"""Tests that every peer reports a real volunteer whose means are wrong, and that the run continues."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.faulty_owner import RealOwnerFault
from tests.long import LAB
from tests.processes.commands import STAND_IN_TRAINER, Peer, digests_by_round, run_as_process, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import TINY_MODEL
from tests.processes.founded_run import FoundedRun


def said(peer: Peer) -> str:
    return " ".join((peer.stdout + peer.stderr).split())


@LAB
def test_faulty_volunteer_is_reported_and_barred(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(TINY_MODEL, "intermediate_size", 8192)  # four chunks, so that every peer owns one
    with ExitStack() as stack:
        run = FoundedRun(tmp_path, stack)
        fault = RealOwnerFault(tmp_path / "fault")
        server = run.bootstrap()
        ada = run.train("ada")
        fault.set(1000)
        argv = (run.invite, "--data", tmp_path / "data", *STAND_IN_TRAINER, "--listen", LOOPBACK)
        faulty = Peer(tmp_path / "faulty", *argv, subcommand="join", environment=fault.environment)
        stack.callback(faulty.kill)
        peer = faulty.wait_for(events.NodeStarted).peer
        barred = ada.wait_for(events.OwnerBarred)
        for each in (server, ada, faulty):
            each.wait_for_round(barred.round + 2)
            assert {event.peer for event in each.events_of(events.OwnerRefused)} == {peer}
        line = f"tapestry run ban INVITE --identity KEY {peer}"
        wait_for("the line that bans", lambda: line in said(ada) and "wrong mean of this machine" in said(faulty))
        assert line in " ".join(run_as_process("watch", run.invite, "--once").stdout.split())
        assert all(len(digests) == 1 for digests in digests_by_round(server, ada, faulty).values())

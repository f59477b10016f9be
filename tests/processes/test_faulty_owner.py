"""Tests that every peer reports a real volunteer that computes wrong means, and that the run continues.

Each peer owns some chunks of the model, and averages everybody's updates for those. A barred peer owns none any more.
"""

from contextlib import ExitStack
from pathlib import Path

import pytest

from swarm import events
from tests.faulty_owner import RealOwnerFault
from tests.long import LAB
from tests.processes.commands import STAND_IN_TRAINER, assert_same_states, run_as_process, unwrap, wait_for
from tests.processes.credentials import TINY_MODEL
from tests.processes.founded_run import FoundedRun
from tests.processes.starting import start_peer


@LAB
def test_faulty_volunteer_is_reported_and_barred(
    cleanup: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(TINY_MODEL, "intermediate_size", 8192)  # four chunks, so that every peer owns one
    run = FoundedRun(tmp_path, cleanup)
    server = run.bootstrap()
    ada = run.train("ada")
    fault = RealOwnerFault(tmp_path / "fault")
    fault.set(factor=1000)  # a peer with the fault's environment multiplies its means by this

    options = (run.invite, "--data", run.data, *STAND_IN_TRAINER)
    faulty = start_peer(cleanup, tmp_path / "faulty", *options, subcommand="join", environment=fault.environment)
    faulty_id = faulty.wait_for(events.NodeStarted).peer
    barred = ada.wait_for(events.OwnerBarred)

    # All three go on, and all blame the faulty peer and nobody else.
    for peer in (server, ada, faulty):
        peer.wait_for_round(barred.round + 2)
        assert {event.peer for event in peer.events_of(events.OwnerRefused)} == {faulty_id}

    # The others are told how to ban it, and its own user is told what is wrong.
    ban_command = f"tapestry run ban INVITE --identity KEY {faulty_id}"
    wait_for("the command that bans it", lambda: ban_command in unwrap(ada.output))
    wait_for("the warning to its user", lambda: "wrong mean of this machine" in unwrap(faulty.output))
    assert ban_command in unwrap(run_as_process("watch", run.invite, "--once").stdout)
    assert_same_states(server, ada, faulty)

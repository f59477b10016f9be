"""Tests the main path with real processes: `found --public`, its server, and two volunteers with the built-in trainer.

This is the one swarm of `make test`, so it needs no privilege and only the loopback interface. The tests share it.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import pytest

from swarm import events
from tests.processes.charters import SHORT_ROUNDS
from tests.processes.commands import (
    ENVIRONMENT,
    assert_ends_when_subprocess_dies,
    assert_same_states,
    digests_after_round,
    run_json,
    wait_for,
)
from tests.processes.credentials import write_labelled_text
from tests.processes.founded_run import FoundedRun
from tests.processes.slow_steps import SlowSteps


class Swarm:
    """A public run that provides its text, with its server and the volunteers ada and bo."""

    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        corpus = folder / "packed"
        run_json("corpus", "pack", write_labelled_text(folder / "text", "ada"), "--out", corpus, "--vocabulary", 300)
        self.run = FoundedRun(folder, cleanup, "--corpus", corpus, "--keep-training", *SHORT_ROUNDS, is_public=True)
        self.server = self.run.bootstrap()

        self.steps = SlowSteps(folder)
        with patch.dict(ENVIRONMENT, PYTHONPATH=self.steps.python_path):
            self.ada = self.run.join("ada", "--verbose")
            self.bo = self.run.join("bo")


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    """The swarm, once an update of each volunteer has counted."""
    with ExitStack() as cleanup:
        swarm = Swarm(tmp_path_factory.mktemp("swarm"), cleanup)
        for volunteer in (swarm.ada, swarm.bo):
            volunteer.wait_for(events.FirstCounted)
        yield swarm


def test_server_and_volunteers_hold_the_same_base(swarm: Swarm) -> None:
    peers = (swarm.server, swarm.ada, swarm.bo)

    for peer in peers:
        peer.wait_for_updates_of([swarm.ada.id, swarm.bo.id])

    assert_same_states(*peers)
    assert not any(peer.events_of(events.FrameRefused) for peer in peers)


def test_volunteers_learn_from_the_runs_text(swarm: Swarm) -> None:
    first_updates = [peer.wait_for(events.UpdateReady, lambda event: event.steps > 0) for peer in (swarm.ada, swarm.bo)]
    untrained_loss = max(update.loss for update in first_updates)

    with swarm.steps.full_speed():
        swarm.bo.wait_for(events.UpdateReady, lambda event: event.steps > 0 and event.loss < untrained_loss - 0.2)

    assert "text that the run brings" in swarm.bo.stdout


def test_ledgers_record_who_has_sent_text_and_updates(swarm: Swarm) -> None:
    assert "corpus" in {entry["kind"] for entry in swarm.server.ledger()}
    for volunteer in (swarm.ada, swarm.bo):
        permits = [entry["permit"] for entry in volunteer.ledger()]
        assert all(permits)
        assert any(permit.startswith("permit/update/") for permit in permits)


def test_invite_is_enough_to_export_a_committed_model(swarm: Swarm, tmp_path: Path) -> None:
    exported = run_json("export", swarm.run.invite, "--out", tmp_path / "model")

    swarm.server.wait_for_round(exported["round"])
    assert digests_after_round(exported["round"], swarm.server) == {exported["state_digest"]}


def test_peer_reports_the_time_spent_before_its_first_counted_update(swarm: Swarm) -> None:
    ada = swarm.ada

    counted = ada.wait_for(events.FirstCounted)

    phases = ("imports_s", "daemon_s", "charter_s", "directory_s", "state_s", "steps_s", "round_s")
    durations_s = [getattr(counted, phase) for phase in phases]
    assert min(durations_s) >= 0.0, counted
    assert counted.seconds == pytest.approx(sum(durations_s)), counted
    assert counted.imports_s > 0.0
    assert counted.trainer_imports_s > 0.0
    expected_line = rf"first contribution counted.*round {counted.round}, {counted.seconds:.1f} s after the start"
    wait_for("the line in the terminal", lambda: re.search(expected_line, ada.stdout) is not None)


def test_peer_that_loses_a_subprocess_reports_it_and_the_others_continue(swarm: Swarm) -> None:
    """This ends both volunteers, so it comes last."""
    assert_ends_when_subprocess_dies(swarm.ada, "swarm.node", name_in_error="node process")

    swarm.bo.wait_for_own_update(after_round=swarm.server.round + 1)
    assert_same_states(swarm.server, swarm.ada, swarm.bo)

    assert_ends_when_subprocess_dies(swarm.bo, "peers.training.trainer", name_in_error="trainer process")

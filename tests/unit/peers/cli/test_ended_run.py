"""Tests what `tapestry run withdraw` advises if it reaches no peer, because the run has ended."""

from pathlib import Path

import pytest

from peers.running.ending import ending_of, read_ending, save_ending
from peers.tools.cli import ended_run
from peers.tools.lineage.history import read_run
from swarm import events
from tests.unit.peers.tools.lineage.state_folders import write_state_folder


def test_advice_depends_on_how_the_run_has_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state = tmp_path / "state"
    write_state_folder(state, rounds=1, elements=600)
    run = read_run(state, None)

    monkeypatch.setattr(ended_run, "unix_s", lambda: run.charter.run.created)
    assert ended_run.explain_ended_run(run, [state], "INVITE") == ""

    save_ending(state, ending_of(events.RunEnded(round=1, is_final=True, reason=""), ""))
    assert read_ending(state).has_final_model
    assert f"join INVITE --no-trainer --stay --state {state}" in ended_run.explain_ended_run(run, [state], "INVITE")

    monkeypatch.setattr(ended_run, "unix_s", lambda: run.charter.run.expires)
    assert "tapestry successor" in ended_run.explain_ended_run(run, [state], "INVITE")


def test_peer_that_has_missed_a_retraining_lacks_the_final_model_of_its_own_round() -> None:
    missed = events.RunEnded(round=9, is_final=False, reason="", missed_round=9, finished_members=("paris",))

    assert not ending_of(missed, "").has_final_model

"""A `Schedule` stops its peer for a pause, for a game and outside its hours, and starts a new one afterwards."""

import threading
from datetime import datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from peers.machine.contention import Contention
from peers.running import pausing
from peers.running.pausing import parse_hours
from peers.running.schedule import FREE_WITHIN_S, Schedule
from tests.unit.peers.running.stand_in_peer import WAIT_LIMIT_S, StandInPeer

HOUR_S = 3600
A_MOMENT_S = 0.1


class RunningSchedule:
    """A schedule in a thread, which starts the stand-ins in `peers` one after another. Its clock begins at 23:00."""

    def __init__(self, state: Path, monkeypatch: pytest.MonkeyPatch, hours: str | None = None) -> None:
        self.now_s = datetime(2026, 1, 1, 23).timestamp()
        self.peers = [StandInPeer(ends_when_stopped=True) for _ in range(3)]
        monkeypatch.setattr("peers.running.schedule.unix_s", lambda: self.now_s)
        pausing.reset_for_start(state)

        parsed_hours = None if hours is None else parse_hours(hours)
        self._schedule = Schedule(state, parsed_hours, show_idle=lambda _: None, resume_command="tapestry resume")
        unstarted = iter(self.peers)
        arguments = {"first": None, "new_peer": lambda: next(unstarted)}
        self._thread = threading.Thread(target=self._schedule.run, kwargs=arguments, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._schedule.stop()
        self.wait_for_end()

    def wait_for_end(self) -> None:
        self._thread.join(WAIT_LIMIT_S)
        assert not self._thread.is_alive()


def test_a_pause_ends_the_trainer_soon_and_resuming_starts_another_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    schedule = RunningSchedule(tmp_path, monkeypatch)
    first, second, _ = schedule.peers
    assert first.has_begun.wait(WAIT_LIMIT_S)
    assert not pausing.is_idle(tmp_path)

    pausing.pause(tmp_path)
    assert first.may_end.wait(WAIT_LIMIT_S)
    assert first.stop_limits_s == [FREE_WITHIN_S]
    assert not second.has_begun.wait(A_MOMENT_S)

    assert pausing.resume(tmp_path)
    assert second.has_begun.wait(WAIT_LIMIT_S)

    # An ordinary stop, unlike a pause, lets the trainer finish its step.
    schedule.stop()
    assert second.stop_limits_s == [None]


def test_a_game_ends_the_trainer_at_once_and_the_next_peer_gets_the_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    schedule = RunningSchedule(tmp_path, monkeypatch)
    first, second, _ = schedule.peers
    assert first.has_begun.wait(WAIT_LIMIT_S)
    checkpoint = Mock()
    first.kept_checkpoint = checkpoint

    monkeypatch.setattr(Contention, "reason", "a game")
    assert first.may_end.wait(WAIT_LIMIT_S)
    assert first.stop_limits_s == [0]
    assert not second.has_begun.wait(A_MOMENT_S)

    monkeypatch.setattr(Contention, "reason", "")
    assert second.has_begun.wait(WAIT_LIMIT_S)
    assert second.kept_checkpoint is checkpoint
    checkpoint.save.assert_not_called()
    schedule.stop()


@pytest.mark.parametrize("action", ["pause", "stop"])
def test_a_pause_or_a_stop_during_a_game_saves_the_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    schedule = RunningSchedule(tmp_path, monkeypatch)
    first, _, _ = schedule.peers
    assert first.has_begun.wait(WAIT_LIMIT_S)
    is_saved = threading.Event()
    first.kept_checkpoint = Mock(save=lambda _state: is_saved.set())
    monkeypatch.setattr(Contention, "reason", "a game")
    assert first.may_end.wait(WAIT_LIMIT_S)

    if action == "pause":
        pausing.pause(tmp_path)
    else:
        schedule.stop()

    assert is_saved.wait(WAIT_LIMIT_S)
    schedule.stop()


def test_peer_runs_only_during_its_hours(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    schedule = RunningSchedule(tmp_path, monkeypatch, hours="22-7")
    first, second, third = schedule.peers
    assert first.has_begun.wait(WAIT_LIMIT_S)

    # At 08:00 the peer stops, and its trainer may finish its step without a time limit.
    schedule.now_s += 9 * HOUR_S
    assert first.may_end.wait(WAIT_LIMIT_S)
    assert first.stop_limits_s == [None]
    assert not second.has_begun.wait(A_MOMENT_S)

    # At 23:00 the next one starts.
    schedule.now_s += 15 * HOUR_S
    assert second.has_begun.wait(WAIT_LIMIT_S)
    schedule.stop()
    assert not third.has_begun.is_set()


def test_a_peer_that_has_ended_by_itself_is_not_started_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    schedule = RunningSchedule(tmp_path, monkeypatch)
    first, second, _ = schedule.peers
    assert first.has_begun.wait(WAIT_LIMIT_S)

    first.may_end.set()

    schedule.wait_for_end()
    assert not second.has_begun.is_set()


def test_stop_during_a_pause_returns_the_last_export(tmp_path: Path) -> None:
    peer: Any = StandInPeer(ends_when_stopped=True)
    peer.exported = tmp_path / "shared-base"
    pausing.pause(tmp_path)
    # The user presses Ctrl+C as soon as the pause is shown.
    show_idle = Mock()
    schedule = Schedule(tmp_path, hours=None, show_idle=show_idle, resume_command="tapestry resume --state x")
    show_idle.side_effect = lambda _reason: schedule.stop()

    exported = schedule.run(peer, new_peer=pytest.fail)

    assert exported == tmp_path / "shared-base"
    show_idle.assert_called_once_with("paused: this machine is free; `tapestry resume --state x` resumes it")

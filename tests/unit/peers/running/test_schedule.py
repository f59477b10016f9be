"""A peer stops for a pause and outside its hours, and restarts by itself afterwards."""

import threading
from datetime import datetime
from pathlib import Path

import pytest

from peers.running import pausing, schedule
from peers.running.pausing import parse_hours
from peers.running.schedule import FREE_WITHIN_S, Schedule

LIMIT_S = 20.0


class Peer:
    """Runs until it is stopped, or told to end by itself."""

    exported = None
    is_machine_free = False

    def __init__(self) -> None:
        self.limits: list[float | None] = []
        self.begun = threading.Event()
        self.ended = threading.Event()

    def run(self) -> None:
        self.begun.set()
        assert self.ended.wait(LIMIT_S)

    def stop(self, trainer_limit_s: float | None = None) -> None:
        self.limits.append(trainer_limit_s)
        self.ended.set()


class Machine:
    """A schedule in a thread, with the peers that it starts."""

    def __init__(self, state: Path, monkeypatch: pytest.MonkeyPatch, hours: str | None = None) -> None:
        self.state = state
        self.clock = datetime(2026, 1, 1, 23).timestamp()
        self.peers = [Peer() for _ in range(3)]
        waiting = iter(self.peers)
        monkeypatch.setattr(schedule, "unix_s", lambda: self.clock)
        pausing.reset_for_start(state)
        self.schedule = Schedule(state, hours and parse_hours(hours), lambda text: None, "tapestry resume")
        self.thread = threading.Thread(target=self.schedule.run, args=(None, lambda: next(waiting)), daemon=True)
        self.thread.start()

    def end(self) -> None:
        self.schedule.stop()
        self.thread.join(LIMIT_S)
        assert not self.thread.is_alive()


def test_a_pause_ends_the_trainer_soon_and_resuming_starts_another_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = Machine(tmp_path, monkeypatch)
    first, second, _ = machine.peers
    assert first.begun.wait(LIMIT_S)
    assert not pausing.is_idle(tmp_path)
    pausing.pause(tmp_path)
    assert first.ended.wait(LIMIT_S)
    assert first.limits == [FREE_WITHIN_S]
    assert not second.begun.wait(0.1)
    assert pausing.resume(tmp_path)
    assert second.begun.wait(LIMIT_S)
    machine.end()
    assert second.limits == [None]


def test_peer_runs_only_during_its_hours(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(tmp_path, monkeypatch, "22-7")
    first, second, third = machine.peers
    assert first.begun.wait(LIMIT_S)
    machine.clock += 9 * 3600
    # The trainer may finish its step without a time limit.
    assert first.ended.wait(LIMIT_S)
    assert first.limits == [None]
    assert not second.begun.wait(0.1)
    machine.clock += 15 * 3600
    assert second.begun.wait(LIMIT_S)
    machine.end()
    assert not third.begun.is_set()


def test_a_peer_that_has_ended_by_itself_is_not_started_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(tmp_path, monkeypatch)
    assert machine.peers[0].begun.wait(LIMIT_S)
    machine.peers[0].ended.set()
    machine.thread.join(LIMIT_S)
    assert not machine.thread.is_alive()
    assert not machine.peers[1].begun.is_set()


def test_stop_during_a_pause_returns_the_last_export(tmp_path: Path) -> None:
    peer = Peer()
    peer.exported = tmp_path / "shared-base"
    pausing.pause(tmp_path)
    shown: list[str] = []
    paused = Schedule(tmp_path, None, lambda text: (shown.append(text), paused.stop()), "tapestry resume --state x")
    assert paused.run(peer, pytest.fail) == peer.exported
    assert shown == ["paused: this machine is free; `tapestry resume --state x` resumes it"]


def test_a_game_frees_the_machine_like_a_pause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(tmp_path, monkeypatch)
    first, second, _ = machine.peers
    assert first.begun.wait(LIMIT_S)
    monkeypatch.setattr(schedule.Contention, "reason", "a game")
    assert first.ended.wait(LIMIT_S)
    assert first.limits == [FREE_WITHIN_S]
    assert not second.begun.wait(0.1)
    monkeypatch.setattr(schedule.Contention, "reason", "")
    assert second.begun.wait(LIMIT_S)
    machine.end()

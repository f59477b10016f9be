"""Without a terminal, a peer repeats a wait for its trainer with the time that it has taken."""

from pathlib import Path

import pytest

from peers.running import screen
from peers.running.wait_log import WaitLog
from swarm import events
from tests.processes.commands import wait_for
from tests.unit.peers.running.recorded_screen import RecordedScreen
from tests.unit.peers.running.samples import NODE_STARTED


class TimedScreen(RecordedScreen):
    """A screen whose wait log runs in virtual time."""

    def __init__(self, state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 0.0
        monkeypatch.setattr(screen, "WaitLog", lambda show: WaitLog(show, lambda: self.now_s))
        super().__init__(state)

    def lines_in(self, seconds: int) -> list[str]:
        """Let time pass, and return what is printed meanwhile."""
        printed_before = self.printed
        for _ in range(seconds):
            self.now_s += 1
            self.screen._wait_log.print_if_due()
        return self.printed.removeprefix(printed_before).splitlines()


@pytest.fixture
def log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> TimedScreen:
    return TimedScreen(tmp_path, monkeypatch)


def test_a_slow_start_is_repeated_until_the_first_step(log: TimedScreen) -> None:
    log.see(NODE_STARTED)
    log.see(events.StateReady(round=0, digest="", source="disk", bytes_received=0, seconds=0.0))
    status = "has the Shared Base of round 0; the trainer starts"

    assert log.lines_in(12) == [f"{status} (5 s so far)", f"{status} (10 s so far)"]
    log.see(events.TrainingProgress(round=1, step=1, tokens=8, tokens_per_s=1.0))
    assert log.lines_in(100) == []


def test_a_trainer_that_is_held_up_for_a_day_adds_few_lines(log: TimedScreen) -> None:
    log.see(events.Note(text="the trainer waits", holds_up="trainer"))

    lines = log.lines_in(86_400)

    assert lines[0] == "the trainer waits (5 s so far)"
    assert 30 < len(lines) < 40


def test_slow_work_before_the_start_is_repeated_by_a_thread(log: TimedScreen) -> None:
    with log.screen.waiting("looking for the run"):
        log.now_s += 7
        wait_for("the line", lambda: bool(log.printed))

    assert log.printed == "looking for the run (7 s so far)\n"
    assert log.lines_in(100) == []

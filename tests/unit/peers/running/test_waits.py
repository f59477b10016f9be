"""Every wait on a volunteer's screen names its cause until it is over, with a terminal and without."""

import io
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from rich.console import Console

from peers.running.screen import Screen
from peers.running.totals import Contribution, Totals
from swarm import events
from swarm.node.lifecycle.preflight_process import Findings
from swarm.node.lifecycle.startup import Startup
from swarm.node.training.messages import Busy, FromTrainer, Warned
from swarm.node.training.reports import Reports
from swarm.telemetry.warnings import CLOCK_AGREES
from tests.unit.peers.running.samples import ME, OTHER, committed, estimated, samples_started

CHARTER = events.CharterReady(path="", run_id="", parameters=1, trust="pinned")
STATE = events.StateReady(round=0, digest="", source="disk", bytes_received=0, seconds=0.0)
STEP = events.TrainingProgress(round=2, step=1, tokens=8, tokens_per_s=1.0)
NO_TEXT = events.Note(text="nobody gives corpus x so far", is_warning=True, holds_up="files")
CLOCK = events.ClockWrong(ahead_s=7200.0, peers=1)


def reported(message: FromTrainer) -> events.AnyEvent:
    seen: list[events.AnyEvent] = []
    Reports(seen.append, Mock(), Startup(0.0, float), None)(message)
    return seen[0]


class Shown:
    def __init__(self, state: Path, *, is_terminal: bool = True) -> None:
        self.output = io.StringIO()
        self.totals = Totals(state)
        self._at = 1e9
        console = Console(file=self.output, width=300, force_terminal=is_terminal)
        self.screen = Screen(console, self.totals, is_detailed=False)

    def after(self, *story: events.AnyEvent) -> str:
        """Returns the terminal's status line after these events.

        Without a terminal, returns the lines that are printed if each event takes a minute.
        """
        before = self.output.tell()
        for event in story:
            self._at += 60
            self.totals.see(events.Stamped(at=self._at, event=event))
            self.screen.see(events.Stamped(at=self._at, event=event))
        is_terminal = self.screen.console.is_terminal
        return str(self.screen._lines().renderables[0]) if is_terminal else self.output.getvalue()[before:]


@pytest.mark.parametrize("is_terminal", [True, False])
@pytest.mark.parametrize(
    ("begin", "cause", "meanwhile", "end"),
    [
        (NO_TEXT, "nobody gives corpus x", reported(Busy("the trainer waits for the run's text")), STEP),
        (
            events.TextSupply(corpus="x", cause="nobody"),
            "because nobody",
            STEP,
            events.TextSupply(corpus="x", cause=""),
        ),
        (reported(Busy("the trainer compiles")), "compiles", committed(1, OTHER), STEP),
        (
            reported(Warned("the GPU is full", holds_up=True)),
            "is full",
            events.UpdateReady(round=1, tokens=0, steps=0),
            STEP,
        ),
        (events.Note(text="no peer gives that state", holds_up="peer"), "no peer gives", CHARTER, STATE),
        (
            events.QuorumMissing(round=1, present=1, needed=1.5, electors=3, missing=(OTHER,)),
            f"no quorum, waiting for voters to come back: …{OTHER[-8:]}",
            events.RoundAborted(round=1, attempt=1, reason="too few"),
            committed(1, ME),
        ),
        (
            events.RoundAborted(round=1, attempt=1, reason="the leader is gone"),
            "the leader is gone",
            events.AttemptStarted(round=1, attempt=2, leader=ME),
            committed(1, ME),
        ),
        (CLOCK, "clock is 2.0 hours ahead", CHARTER, events.Note(text=CLOCK_AGREES)),
        (CLOCK, "clock is 2.0 hours ahead", CHARTER, STATE),
    ],
)
def test_a_cause_stays_until_the_wait_is_over(
    begin: events.AnyEvent,
    cause: str,
    meanwhile: events.AnyEvent,
    end: events.AnyEvent,
    is_terminal: bool,
    tmp_path: Path,
) -> None:
    shown = Shown(tmp_path, is_terminal=is_terminal)
    shown.after(samples_started())
    assert cause in shown.after(begin)
    assert cause in shown.after(meanwhile)
    assert cause not in shown.after(end)


def test_pause_clears_all_waits_and_causes_are_escaped(tmp_path: Path) -> None:
    shown = Shown(tmp_path)
    assert shown.after(events.Note(text="a\x1b[2J", holds_up="peer")) == "a?[2J"
    shown.after(STEP)
    assert "tokens/s" in str(shown.screen._lines().renderables[1])
    shown.screen.show_idle("starting")
    assert "tokens/s" not in str(shown.screen._lines().renderables[1])
    assert shown.after(CHARTER) == "looking for the Shared Base"


def test_a_wrong_clock_does_not_say_that_nobody_trains() -> None:
    assert "nobody trains" not in estimated(Findings(peer_id=ME, clock=CLOCK))


def test_an_empty_update_is_no_contribution(tmp_path: Path) -> None:
    shown = Shown(tmp_path, is_terminal=False)
    startup = Startup(0.0, float)
    story = (
        samples_started(),
        events.UpdateReady(round=1, tokens=0, steps=0),
        replace(committed(1, ME, OTHER), empty=(ME,)),
    )
    assert "committed by 2 peers, 1 contributed" in shown.after(*story)
    assert shown.totals.contribution == Contribution()
    assert not any(map(startup.see, story))


def test_only_the_first_step_has_a_bar(tmp_path: Path) -> None:
    shown = Shown(tmp_path)
    card = {"device": "cpu", "name": "", "memory_bytes": 1, "precision": "fp32"}
    set_up = events.TrainerSetUp(**card, batch=4, micro_batch=1, reason="")
    shown.after(samples_started(), set_up, reported(Busy("a quarter", 0.25)))
    assert shown.screen._lines().renderables[1].tasks[0].percentage == 25
    shown.after(STEP, set_up)
    assert len(shown.screen._lines().renderables) == 4

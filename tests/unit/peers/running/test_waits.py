"""Whenever a peer waits for something, its screen names the cause until the wait is over, with a terminal or without.

A `Note` whose `holds_up` is set reports such a wait, and says whether it holds up the trainer, its files or the peer.
"""

from pathlib import Path
from typing import NamedTuple
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from peers.running.totals import Contribution
from swarm import events
from swarm.node.lifecycle.preflight_process import Findings
from swarm.node.lifecycle.startup import Startup
from swarm.node.training.messages import Busy, FromTrainer, Warned
from swarm.node.training.reports import Reports
from swarm.telemetry.waiting import NEEDS_THREE_MEMBERS, waiting_for
from swarm.telemetry.warnings import CLOCK_AGREES
from tests.unit.peers.running.recorded_screen import RecordedScreen
from tests.unit.peers.running.samples import NODE_STARTED, OTHER_PEER, THIS_PEER, describe_costs, round_committed

CHARTER_READY = events.CharterReady(path="", run_id="", parameters=1, trust="pinned")
WEIGHTS_READY = events.StateReady(round=0, digest="", source="disk", bytes_received=0, seconds=0.0)
STEP = events.TrainingProgress(round=2, step=1, tokens=8, tokens_per_s=1.0)
EMPTY_UPDATE = events.UpdateReady(round=1, tokens=0, steps=0)
CLOCK_WRONG = events.ClockWrong(ahead_s=7200.0, peers=1)


def make_startup_timer() -> Startup:
    """Return the stopwatch that runs until a peer's first contribution."""
    return Startup(began_s=0.0, clock=lambda: 0.0)


def event_for(message: FromTrainer) -> events.AnyEvent:
    """Return the event into which a node turns a message from its trainer."""
    emitted: list[events.AnyEvent] = []
    receive_from_trainer = Reports(emitted.append, ledger=Mock(), startup=make_startup_timer(), private=None)
    receive_from_trainer(message)
    return emitted[0]


class SlowScreen(RecordedScreen):
    """A screen whose events are a minute apart, so that even without a terminal it reports its status after each."""

    _now_s = 0.0

    def show(self, *new_events: events.AnyEvent) -> str:
        """Pass the events on. Return the status line of a terminal, or without one the newly printed lines."""
        printed_before = self.printed
        for event in new_events:
            self._now_s += 60
            self.totals.see(events.Stamped(at=self._now_s, event=event))
            self.see(event, at_s=self._now_s)
        if self.screen.console.is_terminal:
            return self.status_line
        return self.printed.removeprefix(printed_before)


class Wait(NamedTuple):
    begins_with: events.AnyEvent
    shown_cause: str
    continues_after: events.AnyEvent
    ends_with: events.AnyEvent


WAITS = {
    "no text yet": Wait(
        begins_with=events.Note(text="nobody gives corpus x so far", is_warning=True, holds_up="files"),
        shown_cause="nobody gives corpus x",
        continues_after=event_for(Busy("the trainer waits for the run's text")),
        ends_with=STEP,
    ),
    "no new text": Wait(
        begins_with=events.TextSupply(corpus="x", cause="nobody"),
        shown_cause="because nobody",
        continues_after=STEP,
        ends_with=events.TextSupply(corpus="x", cause=""),
    ),
    "compiling": Wait(
        begins_with=event_for(Busy("the trainer compiles")),
        shown_cause="compiles",
        continues_after=round_committed(1, OTHER_PEER),
        ends_with=STEP,
    ),
    "GPU full": Wait(
        begins_with=event_for(Warned("the GPU is full", holds_up=True)),
        shown_cause="is full",
        continues_after=EMPTY_UPDATE,
        ends_with=STEP,
    ),
    "no weights": Wait(
        begins_with=events.Note(text="no peer gives that state", holds_up="peer"),
        shown_cause="no peer gives",
        continues_after=CHARTER_READY,
        ends_with=WEIGHTS_READY,
    ),
    "no quorum": Wait(
        begins_with=events.QuorumMissing(round=1, present=1, needed=1.5, electors=3, missing=(OTHER_PEER,)),
        shown_cause=f"no quorum, waiting for voters to come back: …{OTHER_PEER[-8:]}",
        continues_after=events.RoundAborted(round=1, attempt=1, reason="too few"),
        ends_with=round_committed(1, THIS_PEER),
    ),
    "a member is gone": Wait(
        begins_with=events.MembersAwaited(absent=("madrid",), invited=(), proposals=(), pauses=True),
        shown_cause="Waiting for madrid: secure aggregation needs three members",
        continues_after=events.RoundAborted(round=1, attempt=1, reason="the leader is gone"),
        ends_with=events.MembersAwaited(absent=(), invited=(), proposals=(), pauses=False),
    ),
    "a member's update is missing": Wait(
        begins_with=events.RoundAborted(round=1, attempt=1, reason=waiting_for(["madrid"], NEEDS_THREE_MEMBERS)),
        shown_cause="Waiting for madrid: secure aggregation needs three members",
        continues_after=events.RoundAborted(round=1, attempt=2, reason="the leader is gone"),
        ends_with=round_committed(1, THIS_PEER),
    ),
    "failed attempt": Wait(
        begins_with=events.RoundAborted(round=1, attempt=1, reason="the leader is gone"),
        shown_cause="the leader is gone",
        continues_after=events.AttemptStarted(round=1, attempt=2, leader=THIS_PEER),
        ends_with=round_committed(1, THIS_PEER),
    ),
    "wrong clock, corrected": Wait(
        begins_with=CLOCK_WRONG,
        shown_cause="clock is 2.0 hours ahead",
        continues_after=CHARTER_READY,
        ends_with=events.Note(text=CLOCK_AGREES),
    ),
    "wrong clock, joined all the same": Wait(
        begins_with=CLOCK_WRONG,
        shown_cause="clock is 2.0 hours ahead",
        continues_after=CHARTER_READY,
        ends_with=WEIGHTS_READY,
    ),
}


@pytest.mark.parametrize("is_terminal", [True, False])
@pytest.mark.parametrize("wait", WAITS.values(), ids=list(WAITS))
def test_a_cause_stays_until_the_wait_is_over(wait: Wait, is_terminal: bool, tmp_path: Path) -> None:
    screen = SlowScreen(tmp_path, is_terminal=is_terminal)
    screen.show(NODE_STARTED)

    assert wait.shown_cause in screen.show(wait.begins_with)
    assert wait.shown_cause in screen.show(wait.continues_after)
    assert wait.shown_cause not in screen.show(wait.ends_with)


def test_control_characters_in_a_cause_are_replaced(tmp_path: Path) -> None:
    screen = SlowScreen(tmp_path, is_terminal=True)

    assert screen.show(events.Note(text="a\x1b[2J", holds_up="peer")) == "a?[2J"


def test_a_pause_clears_all_waits_and_figures(tmp_path: Path) -> None:
    recorded = SlowScreen(tmp_path, is_terminal=True)
    recorded.show(events.Note(text="an old cause", holds_up="peer"), STEP)
    assert "tokens/s" in str(recorded.live_display[1])  # the row below the status line

    recorded.screen.show_idle("starting")

    assert "tokens/s" not in str(recorded.live_display[1])
    assert recorded.show(CHARTER_READY) == "looking for the Shared Base"


def test_a_wrong_clock_does_not_say_that_nobody_trains() -> None:
    """The look at the run has found no peers, but that may be the clock's fault."""
    assert "nobody trains" not in describe_costs(Findings(peer_id=THIS_PEER, clock=CLOCK_WRONG))


def test_an_empty_update_is_no_contribution(tmp_path: Path) -> None:
    screen = SlowScreen(tmp_path, is_terminal=False)
    startup_timer = make_startup_timer()
    round_without_our_tokens = replace(round_committed(1, THIS_PEER, OTHER_PEER), empty=(THIS_PEER,))
    history = (NODE_STARTED, EMPTY_UPDATE, round_without_our_tokens)

    assert "committed by 2 peers, 1 contributed" in screen.show(*history)
    assert screen.totals.contribution == Contribution()
    for event in history:
        assert not startup_timer.see(event), "the timer reports only a first contribution"


def test_only_the_first_step_has_a_progress_bar(tmp_path: Path) -> None:
    screen = SlowScreen(tmp_path, is_terminal=True)
    trainer_set_up = events.TrainerSetUp(
        device="cpu", name="", memory_bytes=1, precision="fp32", batch=4, micro_batch=1, reason=""
    )

    screen.show(NODE_STARTED, trainer_set_up, event_for(Busy("a quarter", done=0.25)))
    progress_bar = screen.live_display[1]
    assert progress_bar.tasks[0].percentage == 25

    # After a step, even a new set-up leaves only the status, the figures, the contribution and a hint.
    screen.show(STEP, trainer_set_up)
    assert len(screen.live_display) == 4

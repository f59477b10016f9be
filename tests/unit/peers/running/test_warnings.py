"""A volunteer's screen and the view of a swarm warn of one voter, faulty hardware and a slow machine."""

import io
from functools import reduce
from pathlib import Path

import pytest
from rich.console import Console

from peers.running.messages import describe_event
from peers.running.screen import Screen
from peers.running.totals import Totals
from peers.tools.watch.app import as_text
from peers.tools.watch.overview import overview
from swarm import events
from swarm.telemetry.facts import Facts, apply
from swarm.telemetry.seen import LoggedEvent

ALONE = events.VotersChanged(round=1, voters=("server",))


def watched(*story: events.AnyEvent) -> str:
    logged = (LoggedEvent(peer="ada", at=1.0 + at, event=event) for at, event in enumerate(story))
    return as_text(overview(reduce(apply, logged, Facts()), None, 9.0), "run")


@pytest.mark.parametrize(
    ("event", "words"),
    [
        (ALONE, "only one peer votes, …server"),
        (events.HardwareFault(round=3, peer="bo", reason="a wrong digest", is_repaired=False), "hardware at …bo"),
        (events.OwnerRefused(round=3, peer="bo", reason="zeros"), "`tapestry run ban INVITE --identity KEY bo`"),
        (events.OwnerBarred(round=4, peer="bo", rounds=255), "…bo has signed a wrong mean, and owns no chunks"),
        (events.TooSlow(round=3, step_s=900.0, limit_s=600.0), "too slow to help with training: a step takes 900"),
        (events.LossJumped(round=44, loss=5.1, good_round=40, good_loss=2.8), "--identity KEY --before 41`"),
    ],
)
def test_both_screens_show_each_warning(event: events.AnyEvent, words: str, tmp_path: Path) -> None:
    shown = io.StringIO()
    Screen(Console(file=shown, width=400), Totals(tmp_path), is_detailed=False).see(events.Stamped(at=1.0, event=event))
    assert words in shown.getvalue()
    assert words in watched(event)


def test_a_record_without_updates_can_end_the_warning() -> None:
    three = ("server", "ada", "bo")
    text = watched(
        ALONE, events.RoundEmpty(round=1, attempt=1, peers=three), events.VotersChanged(round=2, voters=three)
    )
    assert "no updates" in text
    assert "round 1" in text
    assert "hangs" not in text


def test_large_clock_offset_is_shown_in_hours() -> None:
    assert "5.0 hours behind" in describe_event(events.ClockWrong(ahead_s=-5 * 3600, peers=1))[0][0]

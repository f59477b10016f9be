"""A peer's own screen and `tapestry watch` warn of a lone voter, faulty peers, a slow machine and a rising loss."""

from pathlib import Path

import pytest

from peers.running.messages import describe_event
from peers.tools.watch.app import as_text
from peers.tools.watch.overview import overview
from swarm import events
from swarm.telemetry.facts import Facts, apply
from swarm.telemetry.seen import LoggedEvent
from tests.unit.peers.running.recorded_screen import RecordedScreen

ONLY_THE_SERVER_VOTES = events.VotersChanged(round=1, voters=("server",))


def render_watch(*history: events.AnyEvent) -> str:
    """Return what `tapestry watch` shows shortly after one peer has logged these events, a second apart."""
    facts = Facts()
    for second, event in enumerate(history, start=1):
        facts = apply(facts, LoggedEvent(peer="ada", at=float(second), event=event))
    return as_text(overview(facts, figures=None, now_s=9.0), name="run")


@pytest.mark.parametrize(
    ("event", "warning"),
    [
        (ONLY_THE_SERVER_VOTES, "only one peer votes, …server"),
        (events.HardwareFault(round=3, peer="bo", reason="a wrong digest", is_repaired=False), "hardware at …bo"),
        # An owner is the peer that averages a chunk of the updates.
        (events.OwnerRefused(round=3, peer="bo", reason="zeros"), "`tapestry run ban INVITE --identity KEY bo`"),
        (events.OwnerBarred(round=4, peer="bo", rounds=255), "…bo has signed a wrong mean, and owns no chunks"),
        (events.TooSlow(round=3, step_s=900.0, limit_s=600.0), "too slow to help with training: a step takes 900"),
        # The advice is to roll back to the last good round.
        (events.LossJumped(round=44, loss=5.1, good_round=40, good_loss=2.8), "--identity KEY --before 41`"),
    ],
)
def test_both_screens_show_each_warning(event: events.AnyEvent, warning: str, tmp_path: Path) -> None:
    peers_screen = RecordedScreen(tmp_path)

    peers_screen.see(event)

    assert warning in peers_screen.printed
    assert warning in render_watch(event)


def test_a_round_without_updates_can_end_the_warning_of_a_lone_voter() -> None:
    three_peers = ("server", "ada", "bo")
    empty_round = events.RoundEmpty(round=1, attempt=1, peers=three_peers)
    all_vote = events.VotersChanged(round=2, voters=three_peers)

    text = render_watch(ONLY_THE_SERVER_VOTES, empty_round, all_vote)

    assert "no updates" in text
    assert "round 1" in text
    assert "hangs" not in text
    assert "only one peer votes" not in text


def test_large_clock_offset_is_shown_in_hours() -> None:
    lines = describe_event(events.ClockWrong(ahead_s=-5 * 3600, peers=1))

    text, _style = lines[0]
    assert "5.0 hours behind" in text

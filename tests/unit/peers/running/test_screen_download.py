"""The progress of a download: one live line on a terminal, and a line for each tenth elsewhere."""

import io
from pathlib import Path

import pytest
from rich.console import Console

from peers.running.screen import Screen
from peers.running.totals import Totals
from swarm import events

MB = 10**6


def progress(pieces: int) -> events.Stamped:
    event = events.StateProgress(
        round=7,
        pieces=pieces,
        pieces_total=400,
        bytes_total=420 * MB,
        bytes_received=pieces * MB,
        bytes_per_s=36.24e6,
        donors=3,
    )
    return events.Stamped(at=0.0, event=event)


def test_without_a_terminal_each_tenth_of_a_download_prints_a_line(tmp_path: Path) -> None:
    written = io.StringIO()
    view = Screen(Console(file=written, force_terminal=False, width=200), Totals(tmp_path), is_detailed=True)
    for pieces in range(0, 401, 5):
        view.see(progress(pieces))
    lines = written.getvalue().splitlines()
    assert len(lines) == 11
    assert lines[5] == "downloading the Shared Base of round 7: 210.0 of 420.0 MB, 36.2 MB/s from 3 peers"


@pytest.mark.parametrize(
    "end",
    [
        events.StateReady(round=7, digest="00" * 32, source="download", bytes_received=400 * MB, seconds=12.0),
        events.CaughtUp(from_round=1, to_round=7, replayed=False),
    ],
    ids=["StateReady", "CaughtUp"],
)
def test_terminal_shows_live_progress_until_the_download_ends(end: events.AnyEvent, tmp_path: Path) -> None:
    view = Screen(Console(file=io.StringIO(), force_terminal=True, width=200), Totals(tmp_path), is_detailed=True)
    view.see(progress(100))
    assert str(view._lines().renderables[0]).startswith("downloading the Shared Base of round 7: 105.0 of 420.0 MB")
    view.see(events.Stamped(at=1.0, event=end))
    assert "downloading" not in str(view._lines().renderables[0])


def test_a_request_to_stop_shows_without_waiting_for_an_event(tmp_path: Path) -> None:
    written = io.StringIO()
    with Screen(Console(file=written, force_terminal=True, width=200), Totals(tmp_path), is_detailed=False) as view:
        assert "stopping" not in written.getvalue()
        view.show_stopping()
    assert "Ctrl+C again stops at once" in written.getvalue()

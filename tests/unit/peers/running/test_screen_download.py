"""A peer shows its download of the model as one live line on a terminal, and elsewhere as a line for each tenth."""

from pathlib import Path

import pytest

from swarm import events
from tests.unit.peers.running.recorded_screen import RecordedScreen

MB = 10**6
ALL_PIECES = 400


def download_progress(pieces: int) -> events.StateProgress:
    """Return the event for a download of 420 MB, of which this many pieces have arrived."""
    return events.StateProgress(
        round=7,
        pieces=pieces,
        pieces_total=ALL_PIECES,
        bytes_total=420 * MB,
        bytes_received=pieces * MB,
        bytes_per_s=36.24e6,
        donors=3,  # the peers that it comes from
    )


def test_without_a_terminal_each_tenth_of_a_download_prints_a_line(tmp_path: Path) -> None:
    recorded = RecordedScreen(tmp_path, is_terminal=False, is_detailed=True)

    for pieces in range(0, ALL_PIECES + 1, 5):
        recorded.see(download_progress(pieces))

    lines = recorded.printed.splitlines()
    assert len(lines) == 11  # from 0 % to 100 %
    assert lines[5] == "downloading the Shared Base of round 7: 210.0 of 420.0 MB, 36.2 MB/s from 3 peers"


@pytest.mark.parametrize(
    "final_event",
    [
        events.StateReady(round=7, digest="00" * 32, source="download", bytes_received=400 * MB, seconds=12.0),
        events.CaughtUp(from_round=1, to_round=7, replayed=False),
    ],
    ids=["StateReady", "CaughtUp"],
)
def test_terminal_shows_live_progress_until_the_download_ends(final_event: events.AnyEvent, tmp_path: Path) -> None:
    recorded = RecordedScreen(tmp_path, is_terminal=True, is_detailed=True)

    recorded.see(download_progress(ALL_PIECES // 4))
    assert recorded.status_line.startswith("downloading the Shared Base of round 7: 105.0 of 420.0 MB")

    recorded.see(final_event, at_s=1.0)
    assert "downloading" not in recorded.status_line


def test_a_request_to_stop_shows_without_waiting_for_an_event(tmp_path: Path) -> None:
    recorded = RecordedScreen(tmp_path, is_terminal=True)

    with recorded.screen:
        assert "stopping" not in recorded.printed
        recorded.screen.show_stopping()

    assert "Ctrl+C again stops at once" in recorded.printed

"""Tests of `PieceScheduler`, which assigns the numbered pieces of a download to source peers according to their speed.

`ask` returns the pieces to request from a source now. The source owes them until they arrive, and the number that it
may owe is its window. `note_arrival` returns whether a piece was still missing.
"""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.identity.peer_id import PeerId
from swarm.sync.piece_scheduler import MAX_WINDOW, MIN_WINDOW, PieceScheduler

FAST = PeerId("fast")
SLOW = PeerId("slow")
SILENT = PeerId("silent")


def simulate_download(pieces: int, seconds_per_piece: dict[PeerId, float]) -> tuple[float, Counter[PeerId]]:
    """Let each source send one piece after another. Return the duration, and the number of pieces by source."""
    scheduler = PieceScheduler(range(pieces))
    now_s = 0.0
    delivered = Counter[PeerId]()
    next_arrival_s = dict.fromkeys(seconds_per_piece, 0.0)
    while scheduler.missing_count:
        for source, piece_s in seconds_per_piece.items():
            was_idle = not scheduler.owed_by(source)
            if scheduler.ask(source, now_s) and was_idle:
                next_arrival_s[source] = now_s + piece_s

        busy_sources = [source for source in seconds_per_piece if scheduler.owed_by(source)]
        assert busy_sources, "pieces are left and nobody owes one"
        source = min(busy_sources, key=lambda peer: next_arrival_s[peer])
        now_s = next_arrival_s[source]
        assert now_s < 10_000, "the download does not end"

        scheduler.note_arrival(source, scheduler.owed_by(source)[0], now_s)
        delivered[source] += 1
        next_arrival_s[source] = now_s + seconds_per_piece[source]
    return now_s, delivered


def test_sources_deliver_in_proportion_to_their_rates() -> None:
    duration_s, delivered = simulate_download(pieces=400, seconds_per_piece={FAST: 0.1, SLOW: 0.3})

    assert duration_s == pytest.approx(400 / (1 / 0.1 + 1 / 0.3), rel=0.03)
    assert delivered[FAST] == pytest.approx(400 * 3 / 4, rel=0.05)


def test_pieces_of_a_silent_source_are_requested_again_without_delay() -> None:
    duration_s, delivered = simulate_download(pieces=100, seconds_per_piece={SILENT: 5000.0, FAST: 0.1})

    assert delivered == {FAST: 100}
    assert duration_s == pytest.approx(100 * 0.1, rel=0.05)


def test_source_that_falls_silent_after_a_good_start_is_not_waited_for() -> None:
    scheduler = PieceScheduler(range(6))
    assert scheduler.ask(SILENT, now_s=0.0) == (0, 1)
    assert scheduler.note_arrival(SILENT, index=0, now_s=0.01)
    assert scheduler.note_arrival(SILENT, index=1, now_s=0.02)
    assert scheduler.ask(SILENT, now_s=0.02) == (2, 3, 4, 5)

    # At the rate seen so far, those pieces would arrive before another source could send them.
    assert scheduler.ask(FAST, now_s=0.02) == ()
    assert scheduler.ask(FAST, now_s=9.0) == (5,)


def test_a_piece_is_requested_once_each_from_two_sources_and_its_first_copy_counts() -> None:
    scheduler = PieceScheduler(missing=[7])

    assert scheduler.ask(SLOW, now_s=0.0) == (7,)
    assert scheduler.ask(FAST, now_s=0.0) == (7,)
    assert scheduler.ask(SILENT, now_s=0.0) == ()
    assert scheduler.ask(FAST, now_s=50.0) == ()

    assert scheduler.note_arrival(FAST, index=7, now_s=0.1)
    assert scheduler.missing_count == 0
    assert not scheduler.note_arrival(SLOW, index=7, now_s=0.2)


def test_pieces_of_a_departed_source_are_reassigned_first() -> None:
    scheduler = PieceScheduler(range(100))
    owed = scheduler.ask(SLOW, now_s=0.0)

    scheduler.leave(SLOW)
    scheduler.leave(SILENT)  # it was never asked, so this changes nothing

    assert scheduler.ask(FAST, now_s=0.0) == owed


def test_request_window_covers_about_a_second() -> None:
    scheduler = PieceScheduler(range(1000))
    assert len(scheduler.ask(FAST, now_s=0.0)) == MIN_WINDOW

    def window_after_100_pieces(*, start_s: float, piece_s: float) -> int:
        for count in range(1, 101):
            now_s = start_s + count * piece_s
            scheduler.note_arrival(FAST, scheduler.owed_by(FAST)[0], now_s)
            scheduler.ask(FAST, now_s)
        return len(scheduler.owed_by(FAST))

    assert 9 <= window_after_100_pieces(start_s=0.0, piece_s=0.1) <= 11
    assert window_after_100_pieces(start_s=10.0, piece_s=0.001) == MAX_WINDOW


SOURCES = st.sampled_from([FAST, SLOW, SILENT])
ACTIONS = st.sampled_from(["is asked", "delivers", "leaves"])


@given(pieces=st.integers(1, 30), steps=st.lists(st.tuples(SOURCES, ACTIONS), max_size=200))
def test_no_piece_is_lost_or_counted_twice_whatever_sources_do(pieces: int, steps: list[tuple[PeerId, str]]) -> None:
    scheduler = PieceScheduler(range(pieces))
    counted_pieces: list[int] = []
    now_s = 0.0

    for source, action in steps:
        now_s += 0.5
        owed = scheduler.owed_by(source)
        if action == "is asked":
            requested = scheduler.ask(source, now_s)
            assert set(requested).isdisjoint(owed)
            assert len(owed) + len(requested) <= MAX_WINDOW
        elif action == "leaves":
            scheduler.leave(source)
        elif owed and scheduler.note_arrival(source, owed[0], now_s):
            counted_pieces.append(owed[0])
    assert scheduler.missing_count == pieces - len(counted_pieces)

    # One reliable source completes the download.
    scheduler.leave(SLOW)
    scheduler.leave(SILENT)
    while scheduler.missing_count:
        now_s += 0.1
        scheduler.ask(FAST, now_s)
        piece = scheduler.owed_by(FAST)[0]
        if scheduler.note_arrival(FAST, piece, now_s):
            counted_pieces.append(piece)
    assert sorted(counted_pieces) == list(range(pieces))

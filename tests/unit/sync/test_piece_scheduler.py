"""Tests of `PieceScheduler`, which assigns pieces to source peers so that all arrive and slow sources delay none."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.identity.peer_id import PeerId
from swarm.sync.piece_scheduler import MAX_WINDOW, MIN_WINDOW, PieceScheduler

FAST = PeerId("fast")
SLOW = PeerId("slow")
SILENT = PeerId("silent")


def fetch(
    pieces: PieceScheduler, piece_s: dict[PeerId, float], *, until_s: float = 10_000.0
) -> tuple[float, Counter[PeerId]]:
    """Simulate sources that each send one piece after another, taking `piece_s` seconds for each.

    Returns the end time, and the number of pieces by source.
    """
    now_s = 0.0
    given_by = Counter[PeerId]()
    due_s = dict.fromkeys(piece_s, 0.0)
    while pieces.missing_count:
        for source in piece_s:
            was_idle = not pieces.owed_by(source)
            if pieces.ask(source, now_s) and was_idle:
                due_s[source] = now_s + piece_s[source]
        busy = [source for source in piece_s if pieces.owed_by(source)]
        assert busy, "pieces are left and nobody owes one"
        source = min(busy, key=lambda one: due_s[one])
        now_s = due_s[source]
        assert now_s < until_s
        given_by[source] += 1
        pieces.note_arrival(source, pieces.owed_by(source)[0], now_s)
        due_s[source] = now_s + piece_s[source]
    return now_s, given_by


def test_sources_deliver_in_proportion_to_their_rates() -> None:
    took_s, given_by = fetch(PieceScheduler(range(400)), {FAST: 0.1, SLOW: 0.3})
    assert took_s == pytest.approx(400 / (1 / 0.1 + 1 / 0.3), rel=0.03)
    assert given_by[FAST] == pytest.approx(300, rel=0.05)


def test_pieces_of_a_silent_source_are_requested_again_without_delay() -> None:
    took_s, given_by = fetch(PieceScheduler(range(100)), {SILENT: 5000.0, FAST: 0.1})
    assert given_by == {FAST: 100}
    assert took_s == pytest.approx(100 * 0.1, rel=0.05)


def test_source_that_falls_silent_after_a_good_start_is_not_waited_for() -> None:
    pieces = PieceScheduler(range(6))
    assert pieces.ask(SILENT, 0.0) == (0, 1)
    assert pieces.note_arrival(SILENT, 0, 0.01)
    assert pieces.note_arrival(SILENT, 1, 0.02)
    assert pieces.ask(SILENT, 0.02) == (2, 3, 4, 5)
    assert pieces.ask(FAST, 0.02) == ()  # at the observed rate, they arrive before another source could send them
    assert pieces.ask(FAST, 9.0) == (5,)


def test_the_first_copy_counts_and_nobody_is_asked_for_a_piece_twice() -> None:
    pieces = PieceScheduler([7])
    assert pieces.ask(SLOW, 0.0) == (7,)
    assert pieces.ask(FAST, 0.0) == (7,)
    assert pieces.ask(SILENT, 0.0) == ()  # two are enough
    assert pieces.ask(FAST, 50.0) == ()
    assert pieces.note_arrival(FAST, 7, 0.1)
    assert pieces.missing_count == 0
    assert not pieces.note_arrival(SLOW, 7, 0.2)


def test_pieces_of_a_departed_source_are_reassigned_first() -> None:
    pieces = PieceScheduler(range(100))
    owed = pieces.ask(SLOW, 0.0)
    pieces.leave(SLOW)
    assert pieces.ask(FAST, 0.0) == owed
    pieces.leave(SILENT)  # a source with no pending requests


def test_request_window_covers_about_a_second() -> None:
    pieces = PieceScheduler(range(1000))
    assert len(pieces.ask(FAST, 0.0)) == MIN_WINDOW
    now_s = 0.0
    for _ in range(100):
        now_s += 0.1
        pieces.note_arrival(FAST, pieces.owed_by(FAST)[0], now_s)
        pieces.ask(FAST, now_s)
    assert 9 <= len(pieces.owed_by(FAST)) <= 11
    for _ in range(100):
        now_s += 0.001
        pieces.note_arrival(FAST, pieces.owed_by(FAST)[0], now_s)
        pieces.ask(FAST, now_s)
    assert len(pieces.owed_by(FAST)) == MAX_WINDOW


@given(
    count=st.integers(1, 30),
    steps=st.lists(st.tuples(st.sampled_from([FAST, SLOW, SILENT]), st.sampled_from("agl")), max_size=200),
)
def test_no_piece_is_lost_or_counted_twice_whatever_sources_do(count: int, steps: list[tuple[PeerId, str]]) -> None:
    pieces = PieceScheduler(range(count))
    here = Counter[int]()
    now_s = 0.0
    for source, step in steps:
        now_s += 0.5
        owed = pieces.owed_by(source)
        if step == "a":
            fresh = pieces.ask(source, now_s)
            assert not set(fresh) & set(owed)
            assert len(owed) + len(fresh) <= MAX_WINDOW
        elif step == "l":
            pieces.leave(source)
        elif owed and pieces.note_arrival(source, owed[0], now_s):
            here[owed[0]] += 1
    assert pieces.missing_count == count - len(here)
    for source in (SLOW, SILENT):
        pieces.leave(source)
    while pieces.missing_count:
        now_s += 0.1
        pieces.ask(FAST, now_s)
        index = pieces.owed_by(FAST)[0]
        here[index] += pieces.note_arrival(FAST, index, now_s)
    assert here == dict.fromkeys(range(count), 1)

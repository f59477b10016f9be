"""Tracking which of the known DHT nodes are nearest to a key, and skipping those that do not answer.

The distance between two ids is their XOR. A node that fails to answer is marked as *silent*, and is skipped for as long
as it has been silent, but for 10 to 30 seconds. After ten minutes of silence, it is forgotten.
"""

from typing import NamedTuple

import pytest

from swarm.net.dht.nearest import NearestNodes
from tests.manual_clock import ManualClock


class Node(NamedTuple):
    id: int
    address: str


KEY = 0b1000
NEAREST = Node(0b1001, "at distance 1")
SECOND = Node(0b1010, "at distance 2")
FAR = Node(0b0000, "at distance 8")


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def tracker(clock: ManualClock) -> NearestNodes[str]:
    return NearestNodes[str](KEY, max_nodes=2, now_s=clock)


def test_only_the_nearest_are_kept_nearest_first(tracker: NearestNodes[str]) -> None:
    tracker.add([FAR, NEAREST, SECOND])
    assert tracker.nodes() == [NEAREST, SECOND]

    at_the_key = Node(KEY, "at distance 0")
    tracker.add([at_the_key])
    assert tracker.nodes() == [at_the_key, NEAREST]


def test_silent_node_is_skipped_for_a_while_even_if_others_name_it(
    tracker: NearestNodes[str], clock: ManualClock
) -> None:
    tracker.add([NEAREST, SECOND])

    tracker.mark_silent(NEAREST.id)
    tracker.add([NEAREST])
    assert tracker.nodes() == [SECOND]
    clock.now_s = 15.0
    assert tracker.nodes() == [NEAREST, SECOND]

    # Now it has been silent for 15 seconds, so it is skipped for another 15.
    tracker.mark_silent(NEAREST.id)
    clock.now_s = 29.0
    assert tracker.nodes() == [SECOND]

    # After an answer, the next failure costs only the first 10 seconds again.
    clock.now_s = 31.0
    tracker.mark_answered(NEAREST.id)
    tracker.mark_silent(NEAREST.id)
    clock.now_s = 42.0
    assert tracker.nodes() == [NEAREST, SECOND]


def test_several_unanswered_requests_count_as_one_failure(tracker: NearestNodes[str], clock: ManualClock) -> None:
    tracker.add([NEAREST])

    for second in range(9):
        clock.now_s = float(second)
        tracker.mark_silent(NEAREST.id)

    clock.now_s = 10.0
    assert tracker.nodes() == [NEAREST]


def test_silent_nodes_are_retried_within_half_a_minute_and_finally_forgotten(
    tracker: NearestNodes[str], clock: ManualClock
) -> None:
    tracker.add([NEAREST, SECOND])
    tracker.mark_silent(NEAREST.id)
    tracker.mark_silent(SECOND.id)

    # A farther node stands in until the silent ones are due for another try.
    tracker.add([FAR])
    assert tracker.nodes() == [FAR]
    clock.now_s = 10.0
    tracker.add([])
    assert tracker.nodes() == [NEAREST, SECOND]

    # For almost ten minutes, each failure costs at most 30 seconds.
    for _ in range(19):
        tracker.mark_silent(NEAREST.id)
        clock.now_s += 30.0
        assert tracker.nodes() == [NEAREST, SECOND]

    clock.now_s = 600.0
    tracker.mark_silent(NEAREST.id)
    clock.now_s = 1000.0
    assert tracker.nodes() == [SECOND]


def test_new_address_of_a_node_replaces_the_old_one(tracker: NearestNodes[str]) -> None:
    tracker.add([Node(NEAREST.id, "old address")])

    tracker.add([Node(NEAREST.id, "new address")])

    assert tracker.nodes() == [Node(NEAREST.id, "new address")]

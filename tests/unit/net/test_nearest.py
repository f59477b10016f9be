"""Tracking which of the known DHT nodes are nearest to a key, and skipping silent ones."""

from swarm.net.dht.nearest import NearestNodes

KEY = 0b1000


class Clock:
    def __init__(self) -> None:
        self.now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


def test_only_the_nearest_are_kept_nearest_first() -> None:
    nearest = NearestNodes[str](KEY, 2, Clock())
    nearest.add([(0b0000, "far"), (0b1001, "next"), (0b1010, "near")])
    assert nearest.nodes() == [(0b1001, "next"), (0b1010, "near")]
    nearest.add([(KEY, "itself")])
    assert nearest.nodes() == [(KEY, "itself"), (0b1001, "next")]


def test_silent_node_is_skipped_for_a_while_even_if_others_name_it() -> None:
    clock = Clock()
    nearest = NearestNodes[str](KEY, 2, clock)
    nearest.add([(0b1001, "silent"), (0b1010, "well")])
    nearest.mark_silent(0b1001)
    nearest.add([(0b1001, "silent")])
    assert nearest.nodes() == [(0b1010, "well")]
    clock.now_s = 15.0
    assert nearest.nodes() == [(0b1001, "silent"), (0b1010, "well")]
    nearest.mark_silent(0b1001)
    clock.now_s = 29.0
    assert nearest.nodes() == [(0b1010, "well")], "for as long again as it was silent"
    clock.now_s = 31.0
    nearest.mark_answered(0b1001)
    nearest.mark_silent(0b1001)
    clock.now_s = 42.0
    assert nearest.nodes() == [(0b1001, "silent"), (0b1010, "well")], "no longer than at first, since it answered"


def test_several_unanswered_requests_count_as_one_failure() -> None:
    clock = Clock()
    nearest = NearestNodes[str](KEY, 2, clock)
    nearest.add([(0b1001, "silent")])
    for second in range(9):
        clock.now_s = float(second)
        nearest.mark_silent(0b1001)
    clock.now_s = 10.0
    assert nearest.nodes() == [(0b1001, "silent")]


def test_silent_nodes_are_retried_within_half_a_minute_and_finally_forgotten() -> None:
    clock = Clock()
    nearest = NearestNodes[str](KEY, 2, clock)
    nearest.add([(0b1001, "ada"), (0b1010, "bo")])
    for node in (0b1001, 0b1010):
        nearest.mark_silent(node)
    nearest.add([(0b0000, "far")])
    assert nearest.nodes() == [(0b0000, "far")]
    clock.now_s = 10.0
    nearest.add([])
    assert nearest.nodes() == [(0b1001, "ada"), (0b1010, "bo")]
    for _ in range(19):
        nearest.mark_silent(0b1001)
        clock.now_s += 30.0
        assert nearest.nodes() == [(0b1001, "ada"), (0b1010, "bo")]
    clock.now_s = 600.0
    nearest.mark_silent(0b1001)
    clock.now_s = 1000.0
    assert nearest.nodes() == [(0b1010, "bo")]


def test_new_address_of_a_node_replaces_the_old_one() -> None:
    nearest = NearestNodes[str](KEY, 2, Clock())
    nearest.add([(0b1001, "old")])
    nearest.add([(0b1001, "new")])
    assert nearest.nodes() == [(0b1001, "new")]

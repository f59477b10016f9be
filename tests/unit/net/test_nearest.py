"""Which nodes are nearest to a key, as far as one node has heard."""

from swarm.net.dht.kademlia import NearestNodes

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


def test_who_is_silent_is_passed_over_whoever_names_it_and_comes_back() -> None:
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


def test_several_questions_without_an_answer_are_one_silence() -> None:
    clock = Clock()
    nearest = NearestNodes[str](KEY, 2, clock)
    nearest.add([(0b1001, "silent")])
    for second in range(9):
        clock.now_s = float(second)
        nearest.mark_silent(0b1001)
    clock.now_s = 10.0
    assert nearest.nodes() == [(0b1001, "silent")]


def test_after_an_outage_everybody_is_asked_again_within_half_a_minute_and_in_the_end_forgotten() -> None:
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


def test_a_node_that_moved_is_reached_anew() -> None:
    nearest = NearestNodes[str](KEY, 2, Clock())
    nearest.add([(0b1001, "old")])
    nearest.add([(0b1001, "new")])
    assert nearest.nodes() == [(0b1001, "new")]

"""Tests of `OpenSums` against a dense mean: each participant's well-formed part counts once, with its weight."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.open_sums import OpenSums
from tests.long import example_count
from tests.unit.chain.samples import small_charter

RUN = Run(small_charter())
BALLOT = wire.Ballot(1, PeerId("p0"))
ALL = frozenset(range(5))


def roster_with(weights: tuple[int, ...], silent: frozenset[int] = frozenset()) -> Roster:
    participants = tuple(
        Participant(PeerId(f"p{n}"), f"m{n}", "eu", n not in silent, True, 0) for n in range(len(weights))
    )
    return Roster(1, BALLOT, participants, weights)


def part(seed: int, chunk: int = 0) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(RUN.grid.length(chunk)).astype(np.float32)


def encoded(seed: int, chunk: int = 0) -> bytes:
    return bytes(RUN.codec.encode(part(seed, chunk)))


@settings(max_examples=example_count(60))
@given(
    weights=st.lists(st.integers(1, 1000), min_size=1, max_size=6),
    chunk=st.sampled_from((0, 2)),
    data=st.data(),
)
def test_the_mean_is_the_dense_weighted_mean_of_those_counted(
    weights: list[int], chunk: int, data: st.DataObject
) -> None:
    """This holds for every order in which parts arrive, wherever this peer's own part is among them."""
    order = data.draw(st.permutations(range(len(weights))))
    counted = order[: data.draw(st.integers(0, len(weights)))]
    own = data.draw(st.sampled_from([None, *counted]))
    open_sums = OpenSums(RUN, roster_with(tuple(weights)))
    length = RUN.grid.length(chunk)
    dense = np.zeros(length)
    largest = 0.0
    for participant in counted:
        x_n = part(participant, chunk)
        if participant == own:
            open_sums.add_own(chunk, participant, x_n)
        else:
            assert open_sums.add(chunk, {participant}, RUN.codec.encode(x_n))
            x_n = RUN.codec.decode(RUN.codec.encode(x_n), length)
        assert not open_sums.add(chunk, {participant}, encoded(99, chunk))  # a duplicate part changes nothing
        open_sums.add_own(chunk, participant, part(98, chunk))
        dense += weights[participant] * x_n.astype(np.float64)
        largest = max(largest, float(np.abs(x_n).max()))
    me = counted[0] if counted else 0
    taken = open_sums.take(chunk, me, goes_up=False)
    weight = sum(weights[participant] for participant in counted)
    assert taken.counted == set(counted)
    assert taken.error_factor == weight / weights[me]
    assert np.abs(taken.values_n - dense / (weight or 1)).max() <= 2e-6 * largest + 1e-30


@settings(max_examples=example_count(40))
@given(weights=st.tuples(*[st.integers(1, 50)] * 4), own_is_counted=st.booleans())
def test_group_sum_counts_with_the_weight_of_all_its_participants(
    weights: tuple[int, int, int, int], own_is_counted: bool
) -> None:
    open_sums = OpenSums(RUN, roster_with(weights))
    mean_n = RUN.codec.decode(encoded(1), RUN.grid.length(0)).astype(np.float64)
    assert open_sums.add(0, {1, 2}, encoded(1))
    dense = (weights[1] + weights[2]) * mean_n
    counted = {1, 2}
    if own_is_counted:
        open_sums.add_own(0, 0, part(0))
        dense = dense + weights[0] * part(0).astype(np.float64)
        counted = {0, 1, 2}
    # A participant in a received sum cannot be counted again, either alone or in another group.
    assert not open_sums.add(0, {2}, encoded(2))
    assert not open_sums.add(0, {2, 3}, encoded(2))
    taken = open_sums.take(0, 1, goes_up=False)
    weight = sum(weights[participant] for participant in counted)
    assert taken.counted == counted
    assert taken.error_factor == weight / weights[1]
    assert np.abs(taken.values_n - dense / weight).max() < 1e-5


def test_waiting_ends_when_every_contributor_has_sent_withheld_or_been_lost() -> None:
    open_sums = OpenSums(RUN, roster_with((1,) * 5, silent=frozenset({4})))
    assert open_sums.waits_for(0, ALL) == {0, 1, 2, 3}
    assert open_sums.waits_for(0, {1, 4}) == {1}
    open_sums.add(0, {0}, encoded(0))
    open_sums.settle(0, (1,))
    open_sums.lose(2)
    assert open_sums.waits_for(0, ALL) == {3}
    assert open_sums.waits_for(1, ALL) == {0, 1, 3}
    assert open_sums.take(0, 0, goes_up=False).counted == {0}


def test_lost_peer_still_counts_if_its_part_arrived() -> None:
    open_sums = OpenSums(RUN, roster_with((1, 1)))
    open_sums.lose(1)
    assert open_sums.add(0, {1}, encoded(1))
    assert open_sums.take(0, 0, goes_up=False).counted == {1}


def test_non_contributor_is_never_counted() -> None:
    open_sums = OpenSums(RUN, roster_with((1, 1), silent=frozenset({1})))
    assert not open_sums.add(0, {1}, encoded(1))
    assert not open_sums.add(0, {0, 1}, encoded(1))
    assert open_sums.take(0, 0, goes_up=False).counted == frozenset()


def test_bad_bytes_are_refused_and_leave_the_sum_alone() -> None:
    open_sums = OpenSums(RUN, roster_with((1, 1, 1), silent=frozenset({2})))
    good = encoded(0)
    open_sums.add(0, {0}, good)
    infinite = np.frombuffer(good, np.uint8).copy()
    infinite[:2] = (0x80, 0x7F)  # the first scale, as little-endian bfloat16 infinity
    for participant in (0, 1, 2):
        for bad in (good[:-1], good + b"\x00", b"", infinite.tobytes()):
            with pytest.raises(ProtocolError):
                open_sums.add(0, {participant}, bad)
    taken = open_sums.take(0, 0, goes_up=False)
    assert (taken.counted, taken.error_factor) == ({0}, 1)
    assert taken.values_n.tobytes() == RUN.codec.decode(good, RUN.grid.length(0)).tobytes()


def test_discarding_forgets_the_sum() -> None:
    open_sums = OpenSums(RUN, roster_with((1,)))
    open_sums.add(0, {0}, encoded(0))
    open_sums.discard(0)
    taken = open_sums.take(0, 0, goes_up=False)
    assert (taken.counted, taken.error_factor) == (frozenset(), 0)
    assert not taken.values_n.any()


def test_reused_buffer_keeps_nothing_of_the_previous_sum() -> None:
    """A sum reuses the memory of an earlier one. Neither its first part nor its own part may add to the old values."""
    for first in ("part", "own"):
        open_sums = OpenSums(RUN, roster_with((1, 1)))
        open_sums.add(0, {0}, encoded(7))
        open_sums.take(0, 0, goes_up=False)
        if first == "part":
            open_sums.add(1, {1}, encoded(1, 1))
            expected_n = RUN.codec.decode(encoded(1, 1), RUN.grid.length(1))
        else:
            open_sums.add_own(1, 1, part(1, 1))
            expected_n = part(1, 1)
        assert open_sums.take(1, 1, goes_up=False).values_n.tobytes() == expected_n.tobytes()

"""Tests of guarded means: honest peers get the plain mean, and broken peers are clipped or excluded."""

import math
from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.charter.manifest import Training
from swarm.diloco.algorithm import all_reduce
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.judge import Judge
from swarm.reduce.length_guard import MAX_MEDIAN_LENGTHS
from swarm.reduce.open_sums import GuardedOpenSums
from swarm.vector.codec import make_codec
from swarm.vector.grid import Grid, Vector
from tests.long import example_count
from tests.unit.reduce.guarded_sums import CODEC, LENGTH, ME, left_out_after_rounds, make_guarded_sum, random_part
from tests.unit.round.hand_reduction import RUN, roster_with_weights


def merged(parts: Sequence[Vector], weights: Sequence[int] | None = None) -> Vector:
    updates = make_guarded_sum()
    for number, x_n in enumerate(parts):
        weight = 1 if weights is None else weights[number]
        if number == 0:
            updates.add_own(ME, x_n, weight)
        else:
            updates.add_part(PeerId(f"p{number}"), CODEC.encode(x_n), weight)
    return updates.merge().values_n


@settings(max_examples=example_count(40))
@given(weights=st.lists(st.integers(1, 1000), min_size=1, max_size=9), common=st.floats(0, 2))
def test_among_honest_peers_it_is_the_weighted_mean(weights: list[int], common: float) -> None:
    parts = [random_part(seed, 1 + seed / 20, common) for seed in range(len(weights))]
    dense = sum(weight * one.astype(np.float64) for weight, one in zip(weights, parts, strict=True)) / sum(weights)
    assert np.abs(merged(parts, weights) - dense).max() < 1e-6


def test_nothing_but_zeros_gives_zeros() -> None:
    assert not merged([np.zeros(LENGTH, np.float32)] * 3).any()


@pytest.mark.parametrize("place", [0, 3, 7])
def test_huge_update_is_clipped_to_a_multiple_of_the_median_length(place: int) -> None:
    messages: list[str] = []
    updates = make_guarded_sum(Judge(messages.append))
    for number in range(8):
        updates.add_part(
            PeerId(f"p{(number - place) % 8}"), CODEC.encode(random_part(number, 1e6 if number == place else 1)), 1
        )
    result = updates.merge()
    expected = sum(
        (MAX_MEDIAN_LENGTHS if number == place else 1) * random_part(number).astype(np.float64) for number in range(8)
    )
    assert np.abs(result.values_n - expected / 8).max() < 1e-6
    assert result.length == pytest.approx((7 + MAX_MEDIAN_LENGTHS) / 8)
    assert messages == ["an update of p0 is 1e+06 times as long as most: it counts as 2 times"]


def test_honest_owners_in_a_large_swarm_are_not_clipped() -> None:
    """An owner's update includes the mean's quantisation error, multiplied by the number of peers."""
    messages: list[str] = []
    peers = 32
    grid = Grid(32 * 256, 256)
    codecs = (make_codec("int2", 128), make_codec("int3", 256))
    judges = {PeerId(f"p{number}"): Judge(messages.append) for number in range(peers)}
    random = np.random.default_rng(0)
    residuals = [np.zeros(grid.elements, np.float32)] * peers
    for round_number in range(1, 5):
        common_N = random.standard_normal(grid.elements, np.float32)
        x_PN = [common_N + random.standard_normal(grid.elements, np.float32) + residual_N for residual_N in residuals]
        averaged = all_reduce(grid, codecs[0], x_PN, round_number, judges, codecs[1])
        residuals = list(averaged.residuals_MF)
    assert messages == []


def test_peer_that_contradicts_all_others_is_excluded_until_it_agrees() -> None:
    judge = Judge()
    assert left_out_after_rounds(judge, -1, 1, common=0.5) == {"p5"}
    assert left_out_after_rounds(judge, -1, 3, common=0.0) == {"p5"}, "remembered while the others do not agree either"
    assert left_out_after_rounds(judge, 1, 20, common=0.5) == frozenset()


def test_a_broken_peer_leaves_its_own_update_out_of_its_chunks() -> None:
    """Otherwise it would count there, and nowhere else."""
    messages: list[str] = []
    parts = [random_part(number, common=0.5) for number in range(6)]
    updates = make_guarded_sum(Judge(messages.append, ME))
    updates.add_own(ME, -parts[0], 1)
    for number in range(1, 6):
        updates.add_part(PeerId(f"p{number}"), CODEC.encode(parts[number]), 1)
    result = updates.merge()
    assert (result.left_out, result.own_factor) == ({ME}, 0)
    assert np.abs(result.values_n - sum(parts[2:], parts[1]) / 5).max() < 1e-6
    advice = "this peer leaves them out until they agree. Look at its data and its trainer"
    assert messages == [f"this peer's own updates contradict all others: {advice}"]


def test_noise_is_excluded_until_it_stops_unless_it_is_declared_for_privacy() -> None:
    """Honest updates are large in the same places, even if their directions have nothing in common."""
    random = np.random.default_rng(0)
    messages = list[str]()
    places_n = np.exp(np.random.default_rng(1).normal(size=LENGTH))

    def left_out(judge: Judge, *, is_noise: bool, is_said: bool) -> frozenset[PeerId]:
        found = frozenset[PeerId]()
        for _ in range(50):
            updates = make_guarded_sum(judge)
            for number in range(6):
                x_n = random.standard_normal(LENGTH) * (2.0 if is_noise and number == 5 else places_n)
                data = CODEC.encode(x_n.astype(np.float32))
                updates.add_part(PeerId(f"p{number}"), data, 1, may_be_noise=is_said and number == 5)
            found = updates.merge().left_out
        return found

    judge = Judge(messages.append)
    assert not left_out(judge, is_noise=True, is_said=True)
    assert not messages
    assert left_out(judge, is_noise=True, is_said=False) == {"p5"}
    assert not left_out(judge, is_noise=False, is_said=False)
    assert messages == [
        "the updates of p5 are noise beside all others: this peer leaves them out until they agree",
        "the updates of p5 agree with the others' again: this peer counts them",
    ]


def test_updates_that_are_large_where_others_are_small_are_not_noise() -> None:
    """The embeddings of a language that only one peer trains on look like this."""
    random = np.random.default_rng(0)
    judge = Judge()
    is_own_n = np.arange(LENGTH) % 4 == 0
    for _ in range(20):
        updates = make_guarded_sum(judge)
        for number in range(4):
            x_n = random.standard_normal(LENGTH) * np.where(is_own_n == (number == 3), 1, 0.01)
            updates.add_part(PeerId(f"p{number}"), CODEC.encode(x_n.astype(np.float32)), 1)
        assert not updates.merge().left_out


def test_nobody_is_excluded_while_updates_cancel_each_other() -> None:
    """Late in a run, the updates of peers with texts of their own nearly cancel each other."""
    judge = Judge()
    pulls = [random_part(seed) for seed in range(6)]
    middle = sum(pulls[1:], pulls[0]) / np.float32(6)
    for _ in range(5):
        updates = make_guarded_sum(judge)
        for number, pull in enumerate(pulls):
            updates.add_part(PeerId(f"p{number}"), CODEC.encode(pull - middle), 1)
        assert not updates.merge().left_out


@settings(max_examples=example_count(30))
@given(weights=st.tuples(*[st.integers(1, 50)] * 5), common=st.floats(0, 1))
def test_a_sum_of_a_group_counts_like_its_members(weights: tuple[int, ...], common: float) -> None:
    parts = [random_part(seed, 1 + seed / 10, common) for seed in range(5)]
    group = make_guarded_sum()
    for number in (2, 3, 4):
        group.add_part(PeerId(f"p{number}"), CODEC.encode(parts[number]), weights[number])
    passed = group.merge()
    above = make_guarded_sum()
    above.add_own(ME, parts[0], weights[0])
    above.add_part(PeerId("p1"), CODEC.encode(parts[1]), weights[1])
    above.add_mean(CODEC.encode(passed.values_n), sum(weights[2:]), passed.length)
    assert np.abs(above.merge().values_n - merged(parts, weights)).max() < 1e-5


def test_error_factor_is_the_inverse_of_the_peers_influence_on_the_mean() -> None:
    """A peer carries `error_factor` units for each unit that quantising takes from a result, or from a sum going up."""
    weights = (3, 1, 2)
    for goes_up in (False, True):
        made: list[np.ndarray] = []
        for nudge in (0.0, 1e-3):
            open_sums = GuardedOpenSums(RUN, roster_with_weights(weights), Judge())
            x_n = np.random.default_rng(5).standard_normal(RUN.grid.length(0)).astype(np.float32)
            across_n = np.random.default_rng(6).standard_normal(x_n.size).astype(np.float32)
            across_n -= x_n * np.float32(np.dot(x_n, across_n) / np.dot(x_n, x_n))  # leaves the length as it is
            open_sums.add_own(0, 0, x_n + np.float32(nudge) * across_n)
            for participant in (1, 2):
                other_n = np.random.default_rng(participant).standard_normal(x_n.size).astype(np.float32)
                open_sums.add_part(0, participant, RUN.codec.encode(other_n))
            taken = open_sums.take(0, 0, goes_up=goes_up)
            made.append(taken.values_n.astype(np.float64))
            share = taken.error_factor
        moved = float(np.dot(made[1] - made[0], across_n) / np.dot(across_n, across_n))
        assert share * moved == pytest.approx(1e-3, rel=0.02)


@pytest.mark.parametrize(("length", "scale"), [(math.nan, 1), (-1, 1), (1e9, 1), (1, 2)])
def test_sum_with_an_impossible_stated_length_is_refused(length: float, scale: float) -> None:
    roster = roster_with_weights((1, 1, 1))
    elements = RUN.grid.length(0)
    data = RUN.codec.encode(np.full(elements, scale / math.sqrt(elements), np.float32))
    good = wire.Sum(0, roster.bitmap((1, 2)), memoryview(data), 1.0)
    open_sums = GuardedOpenSums(RUN, roster, Judge())
    if scale == 1:
        open_sums.check_sum(good)
    with pytest.raises(ProtocolError):
        open_sums.add_sum({1, 2}, wire.Sum(0, good.contributors, good.data, length))


@pytest.mark.parametrize(("length", "counts_as"), [(5.0, 5.0), (100.0, 6.0)])
def test_a_fast_peer_among_many_slow_ones_may_have_a_longer_update(length: float, counts_as: float) -> None:
    """It has nine times the tokens, and so three times the usual limit."""
    slow = [random_part(seed) for seed in range(1, 21)]
    weights = [9] + [1] * 20
    expected = np.average([random_part(0, counts_as), *slow], axis=0, weights=weights)
    found = merged([random_part(0, length), *slow], weights)
    assert np.linalg.norm(found - expected) < 0.05 * np.linalg.norm(expected)


def test_large_claimed_weight_does_not_make_a_peer_the_median() -> None:
    messages: list[str] = []
    updates = make_guarded_sum(Judge(messages.append), 25)
    for number in range(10):
        updates.add_part(
            PeerId(f"p{number}"), CODEC.encode(random_part(number, 1 if number else 0.01)), 1 if number else 16
        )
    assert updates.merge().length == pytest.approx((9 + 16 * 0.01) / 25)
    assert not messages


def test_one_slow_peer_does_not_limit_one_fast_peer() -> None:
    parts = [random_part(0, 30), random_part(1)]
    assert np.allclose(merged(parts, [16, 1]), np.average(parts, axis=0, weights=[16, 1]), atol=1e-5)


def test_many_peers_of_a_capped_member_are_not_the_median() -> None:
    votes = {PeerId(f"p{number}"): 5 if number < 2 else 1 for number in range(7)}
    updates = GuardedSum(CODEC, Judge(), 15, np.empty(LENGTH, np.float32), votes)
    for number, (peer, weight) in enumerate(votes.items()):
        updates.add_part(peer, CODEC.encode(random_part(number, 1 if number < 2 else 1000)), weight)
    assert updates.merge().length < 2


def test_oversized_updates_are_reported_once_and_only_if_they_persist() -> None:
    messages: list[str] = []
    judge = Judge(messages.append)
    for attempt in range(12):
        judge.begin(1, Training(fragments=4))
        for peer, times in ("near", 2.1), ("owner", 25 if attempt < 4 else 1), ("loud", 25):
            judge.observe_length(PeerId(peer), times, 2.0)
        assert messages == ["an update of loud is 25 times as long as most: it counts as 2 times"] * (attempt >= 8)

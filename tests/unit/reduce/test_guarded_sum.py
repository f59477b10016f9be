"""Tests of guarded means: honest peers get the plain mean, and broken peers are clipped or excluded.

A chunk's owner merges the peers' parts of that chunk in a `GuardedSum`, which clips each part to a multiple of the
median length (norm). Its `Judge` remembers across chunks whose parts contradict the others or are noise.
"""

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
from swarm.reduce.open_sums import ClosedSum, GuardedOpenSums
from swarm.vector.codec import make_codec
from swarm.vector.grid import Grid, Vector
from tests.long import example_count
from tests.unit.reduce.guarded_sums import (
    CODEC,
    LENGTH,
    OWNER,
    ZEROS,
    left_out_after_rounds,
    make_guarded_sum,
    random_part,
)
from tests.unit.round.hand_reduction import RUN, roster_with_weights


def add_part(guarded_sum: GuardedSum, sender: int, part_n: Vector, weight: int = 1) -> None:
    """Add the part of the peer named "p<sender>"."""
    guarded_sum.add_part(PeerId(f"p{sender}"), CODEC.encode(part_n), weight)


def guarded_mean(parts: Sequence[Vector], weights: Sequence[int]) -> Vector:
    """Return the mean of the parts, of which the first is the owner's own."""
    guarded_sum = make_guarded_sum()
    guarded_sum.add_own(OWNER, parts[0], weights[0])
    for sender in range(1, len(parts)):
        add_part(guarded_sum, sender, parts[sender], weights[sender])
    return guarded_sum.merge().values_n


@settings(max_examples=example_count(40))
@given(weights=st.lists(st.integers(1, 1000), min_size=1, max_size=9), common=st.floats(0, 2))
def test_guarded_mean_of_honest_peers_is_the_weighted_mean(weights: list[int], common: float) -> None:
    parts = [random_part(seed, length=1 + seed / 20, common=common) for seed in range(len(weights))]

    expected_n = np.average(np.array(parts, np.float64), axis=0, weights=weights)
    assert np.abs(guarded_mean(parts, weights) - expected_n).max() < 1e-6


def test_nothing_but_zeros_gives_zeros() -> None:
    assert not guarded_mean([ZEROS.copy()] * 3, weights=[1, 1, 1]).any()


@pytest.mark.parametrize("huge_position", [0, 3, 7])
def test_huge_update_is_clipped_to_a_multiple_of_the_median_length(huge_position: int) -> None:
    warnings: list[str] = []
    guarded_sum = make_guarded_sum(Judge(warnings.append))
    expected_sum_n = np.zeros(LENGTH)
    for position in range(8):
        is_huge = position == huge_position
        sender = (position - huge_position) % 8  # the huge part is always that of "p0"
        add_part(guarded_sum, sender, random_part(position, length=1e6 if is_huge else 1))
        expected_sum_n += random_part(position, length=MAX_MEDIAN_LENGTHS if is_huge else 1)

    merged = guarded_sum.merge()

    assert np.abs(merged.values_n - expected_sum_n / 8).max() < 1e-6
    assert merged.length == pytest.approx((7 + MAX_MEDIAN_LENGTHS) / 8)
    assert warnings == ["an update of p0 is 1e+06 times as long as most: it counts as 2 times"]


def test_honest_owners_in_a_large_swarm_are_not_clipped() -> None:
    """An owner's update includes the mean's quantisation error, multiplied by the number of peers."""
    warnings: list[str] = []
    peers = 32
    grid = Grid(elements=peers * 256, chunk_elements=256)
    part_codec = make_codec("int2", block_elements=128)
    result_codec = make_codec("int3", block_elements=256)
    judges = {PeerId(f"p{index}"): Judge(warnings.append) for index in range(peers)}
    random = np.random.default_rng(0)
    residuals = [np.zeros(grid.elements, np.float32)] * peers

    for round_number in range(1, 5):
        common_N = random.standard_normal(grid.elements, np.float32)
        updates = [common_N + random.standard_normal(grid.elements, np.float32) + residual for residual in residuals]
        averaged = all_reduce(grid, part_codec, updates, round_number, judges, result_codec)
        residuals = list(averaged.residuals_MF)

    assert warnings == []


def test_peer_that_contradicts_all_others_is_excluded_until_it_agrees() -> None:
    judge = Judge()

    assert left_out_after_rounds(judge, p5_factor=-1, rounds=1, common=0.5) == {"p5"}
    # While the others do not agree either, there is no new evidence, and the verdict stays.
    assert left_out_after_rounds(judge, p5_factor=-1, rounds=3, common=0.0) == {"p5"}
    assert not left_out_after_rounds(judge, p5_factor=1, rounds=20, common=0.5)


def test_a_broken_peer_leaves_its_own_update_out_of_its_chunks() -> None:
    """Otherwise it would count there, and nowhere else."""
    warnings: list[str] = []
    parts = [random_part(seed, common=0.5) for seed in range(6)]
    guarded_sum = make_guarded_sum(Judge(warnings.append, own_peer=OWNER))
    guarded_sum.add_own(OWNER, -parts[0], weight=1)
    for sender in range(1, 6):
        add_part(guarded_sum, sender, parts[sender])

    merged = guarded_sum.merge()

    assert merged.left_out == {OWNER}
    assert merged.own_factor == 0
    assert np.abs(merged.values_n - np.mean(parts[1:], axis=0)).max() < 1e-6
    advice = "this peer leaves them out until they agree. Look at its data and its trainer"
    assert warnings == [f"this peer's own updates contradict all others: {advice}"]


def test_noise_is_excluded_until_it_stops_unless_it_is_declared_for_privacy() -> None:
    """Honest updates are large in the same places, even if their directions have nothing in common."""
    random = np.random.default_rng(0)
    honest_magnitudes_n = np.exp(np.random.default_rng(1).normal(size=LENGTH))
    warnings = list[str]()
    judge = Judge(warnings.append)

    def left_out_after_50_chunks(*, p5_sends_noise: bool, is_declared: bool) -> frozenset[PeerId]:
        p5_magnitudes = 2.0 if p5_sends_noise else honest_magnitudes_n
        left_out = frozenset[PeerId]()
        for _ in range(50):
            guarded_sum = make_guarded_sum(judge)
            for sender in range(5):
                add_part(guarded_sum, sender, (random.standard_normal(LENGTH) * honest_magnitudes_n).astype(np.float32))
            p5_part_n = (random.standard_normal(LENGTH) * p5_magnitudes).astype(np.float32)
            guarded_sum.add_part(PeerId("p5"), CODEC.encode(p5_part_n), weight=1, may_be_noise=is_declared)
            left_out = guarded_sum.merge().left_out
        return left_out

    assert not left_out_after_50_chunks(p5_sends_noise=True, is_declared=True)
    assert not warnings

    assert left_out_after_50_chunks(p5_sends_noise=True, is_declared=False) == {"p5"}
    assert not left_out_after_50_chunks(p5_sends_noise=False, is_declared=False)
    assert warnings == [
        "the updates of p5 are noise beside all others: this peer leaves them out until they agree",
        "the updates of p5 agree with the others' again: this peer counts them",
    ]


def test_updates_that_are_large_where_others_are_small_are_not_noise() -> None:
    """The embeddings of a language that only one peer trains on look like this."""
    random = np.random.default_rng(0)
    judge = Judge()
    is_rare_language_n = np.arange(LENGTH) % 4 == 0
    majority_magnitudes_n = np.where(is_rare_language_n, 0.01, 1)
    minority_magnitudes_n = np.where(is_rare_language_n, 1, 0.01)

    for _ in range(20):
        guarded_sum = make_guarded_sum(judge)
        for sender, magnitudes_n in enumerate([majority_magnitudes_n] * 3 + [minority_magnitudes_n]):
            add_part(guarded_sum, sender, (random.standard_normal(LENGTH) * magnitudes_n).astype(np.float32))

        assert not guarded_sum.merge().left_out


def test_nobody_is_excluded_while_updates_cancel_each_other() -> None:
    """Late in a run, the updates of peers with texts of their own nearly cancel each other."""
    judge = Judge()
    parts = [random_part(seed) for seed in range(6)]
    centre_n = np.mean(parts, axis=0)

    for _ in range(5):
        guarded_sum = make_guarded_sum(judge)
        for sender, part_n in enumerate(parts):
            add_part(guarded_sum, sender, part_n - centre_n)

        assert not guarded_sum.merge().left_out


@settings(max_examples=example_count(30))
@given(weights=st.lists(st.integers(1, 50), min_size=5, max_size=5), common=st.floats(0, 1))
def test_a_sum_of_a_group_counts_like_its_members(weights: list[int], common: float) -> None:
    parts = [random_part(seed, length=1 + seed / 10, common=common) for seed in range(5)]
    group_sum = make_guarded_sum()
    for sender in (2, 3, 4):
        add_part(group_sum, sender, parts[sender], weights[sender])
    group_mean = group_sum.merge()

    root_sum = make_guarded_sum()
    root_sum.add_own(OWNER, parts[0], weights[0])
    add_part(root_sum, 1, parts[1], weights[1])
    root_sum.add_mean(CODEC.encode(group_mean.values_n), weight=sum(weights[2:]), length=group_mean.length)

    assert np.abs(root_sum.merge().values_n - guarded_mean(parts, weights)).max() < 1e-5


@pytest.mark.parametrize("goes_up", [False, True], ids=["final result", "sum for a higher owner"])
def test_error_factor_is_the_inverse_of_the_peers_influence_on_the_mean(goes_up: bool) -> None:
    """An owner adds the mean's quantisation error, times this factor, to its next update, which makes up for it."""

    def normal_part(seed: int) -> Vector:
        return np.random.default_rng(seed).standard_normal(RUN.grid.length(0)).astype(np.float32)

    def close_sum(own_n: Vector) -> ClosedSum:
        open_sums = GuardedOpenSums(RUN, roster_with_weights((3, 1, 2)), Judge())
        open_sums.add_own(chunk=0, own_index=0, x_n=own_n)
        for sender in (1, 2):
            open_sums.add_part(chunk=0, sender=sender, data=RUN.codec.encode(normal_part(sender)))
        return open_sums.take(chunk=0, own_index=0, goes_up=goes_up)

    # Nudge the owner's part at a right angle, which leaves its length as it is.
    own_n = normal_part(5)
    direction_n = normal_part(6)
    direction_n -= own_n * np.float32(np.dot(own_n, direction_n) / np.dot(own_n, own_n))
    nudge = 1e-3

    plain = close_sum(own_n.copy())
    nudged = close_sum(own_n + np.float32(nudge) * direction_n)

    change_n = nudged.values_n.astype(np.float64) - plain.values_n
    mean_moved_by = float(np.dot(change_n, direction_n) / np.dot(direction_n, direction_n))
    assert nudged.error_factor * mean_moved_by == pytest.approx(nudge, rel=0.02)


@pytest.mark.parametrize(
    ("stated_length", "true_length"),
    [(math.nan, 1), (-1, 1), (1e9, 1), (1, 2)],
    ids=["not a number", "negative", "huge", "understated"],
)
def test_sum_with_an_impossible_stated_length_is_refused(stated_length: float, true_length: float) -> None:
    roster = roster_with_weights((1, 1, 1))
    open_sums = GuardedOpenSums(RUN, roster, Judge())
    elements = RUN.grid.length(0)
    data = memoryview(RUN.codec.encode(np.full(elements, true_length / math.sqrt(elements), np.float32)))
    contributors = roster.bitmap((1, 2))
    open_sums.check_sum(wire.Sum(0, contributors, data, float(true_length)))

    with pytest.raises(ProtocolError):
        open_sums.add_sum({1, 2}, wire.Sum(0, contributors, data, stated_length))


@pytest.mark.parametrize(("length", "counts_as"), [(5.0, 5.0), (100.0, 6.0)])
def test_a_fast_peer_among_many_slow_ones_may_have_a_longer_update(length: float, counts_as: float) -> None:
    """It has nine times the tokens, and so three times the usual limit of two median lengths."""
    slow_parts = [random_part(seed) for seed in range(1, 21)]
    weights = [9] + [1] * 20

    mean_n = guarded_mean([random_part(0, length), *slow_parts], weights)

    expected_n = np.average([random_part(0, counts_as), *slow_parts], axis=0, weights=weights)
    assert np.linalg.norm(mean_n - expected_n) < 0.05 * np.linalg.norm(expected_n)


def test_large_claimed_weight_does_not_make_a_peer_the_median() -> None:
    """If the heavy peer's tiny part were the median, the nine others would be clipped."""
    warnings: list[str] = []
    guarded_sum = make_guarded_sum(Judge(warnings.append), roster_weight=25)
    add_part(guarded_sum, 0, random_part(0, length=0.01), weight=16)
    for sender in range(1, 10):
        add_part(guarded_sum, sender, random_part(sender))

    assert guarded_sum.merge().length == pytest.approx((9 + 16 * 0.01) / 25)
    assert not warnings


def test_one_slow_peer_does_not_limit_one_fast_peer() -> None:
    parts = [random_part(0, length=30), random_part(1)]
    weights = [16, 1]

    assert np.allclose(guarded_mean(parts, weights), np.average(parts, axis=0, weights=weights), atol=1e-5)


def test_many_peers_of_a_capped_member_are_not_the_median() -> None:
    """Five peers of one member send huge parts, but together they weigh only as much as one of the two others."""
    weights = [5, 5, 1, 1, 1, 1, 1]
    lengths = [1, 1, 1000, 1000, 1000, 1000, 1000]
    votes = {PeerId(f"p{sender}"): weight for sender, weight in enumerate(weights)}
    guarded_sum = GuardedSum(CODEC, Judge(), sum(weights), LENGTH, votes)

    for sender, length in enumerate(lengths):
        add_part(guarded_sum, sender, random_part(sender, length), weights[sender])

    assert guarded_sum.merge().length < 2


def test_oversized_updates_are_reported_once_and_only_if_they_persist() -> None:
    warnings: list[str] = []
    judge = Judge(warnings.append)
    fragments = 4
    warning = "an update of always is 25 times as long as most: it counts as 2 times"

    for attempt in range(12):
        judge.begin(sweep=1, training=Training(fragments=fragments))
        judge.observe_length(PeerId("barely"), ratio=2.1, max_ratio=2.0)
        judge.observe_length(PeerId("briefly"), ratio=25 if attempt < fragments else 1, max_ratio=2.0)
        judge.observe_length(PeerId("always"), ratio=25, max_ratio=2.0)

        has_persisted = attempt >= 2 * fragments
        assert warnings == ([warning] if has_persisted else [])

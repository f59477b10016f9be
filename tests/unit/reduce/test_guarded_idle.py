"""Tests that guards spare honest peers that train different rows, as with rare experts or frozen layers.

An owner's guards clip each part (one chunk of an update) to a multiple of the median length, and leave out peers whose
parts contradict the others or are noise. A peer is idle in a chunk if only weight decay changed it. If most peers are
idle, the median is tiny, so the limit follows their peaks instead: the longest parts that they have recently sent.
"""

import numpy as np
import pytest

from swarm.charter.manifest import Training
from swarm.diloco.algorithm import all_reduce
from swarm.identity.peer_id import PeerId
from swarm.reduce.judge import Judge
from swarm.reduce.length_guard import MAX_MEDIAN_LENGTHS
from swarm.reduce.open_sums import GuardedOpenSums
from swarm.reduce.peaks import Peaks
from swarm.vector.codec import make_codec
from swarm.vector.grid import Grid, Vector
from tests.unit.reduce.guarded_sums import (
    CODEC,
    LENGTH,
    OWNER,
    ZEROS,
    ever_left_out,
    make_guarded_sum,
    merge_parts,
    random_part,
)
from tests.unit.round.hand_reduction import RUN, roster_with_weights

DECAY_LENGTH = 0.003
WEIGHT_DECAY = random_part(seed=99, length=DECAY_LENGTH)
ROW_OF_ELEMENT = np.arange(LENGTH) // 16
"""Reads a part as a matrix of 256 rows with 16 elements each."""
FOR_BOTH_KINDS_OF_IDLE = pytest.mark.parametrize("idle_n", [ZEROS, WEIGHT_DECAY], ids=["zeros", "weight decay"])


def judge_with_peaks(p2_length: float = 1.0) -> Judge:
    """Return a judge that has seen parts of length 1 from "p0" and "p1", and one of `p2_length` from "p2"."""
    judge = Judge()
    merge_parts(judge, [random_part(0), random_part(1), random_part(2, length=p2_length)])
    return judge


def sparse_part(seed: int, is_trained_n: np.ndarray) -> Vector:
    return WEIGHT_DECAY + np.where(is_trained_n, random_part(seed), ZEROS)


@pytest.mark.parametrize(("majority_sixteenths", "minority_sixteenths"), [(1, 1), (1, 16), (10, 3)])
def test_a_peer_that_touches_unrelated_rows_is_not_noise(majority_sixteenths: int, minority_sixteenths: int) -> None:
    """Two peers train the same scattered share of the rows, and the third trains a block of rows at the top."""
    scattered_rows = majority_sixteenths > ROW_OF_ELEMENT % 16
    top_rows = minority_sixteenths > ROW_OF_ELEMENT // 16

    assert not ever_left_out([sparse_part(0, scattered_rows), sparse_part(1, scattered_rows), sparse_part(2, top_rows)])


def test_an_update_that_points_the_others_way_is_not_noise() -> None:
    random_with_common_signs_n = np.copysign(random_part(2), random_part(3, common=3))

    assert not ever_left_out([random_part(0, common=3), random_part(1, common=3), random_with_common_signs_n])


@pytest.mark.parametrize(
    ("common", "left_out"), [(0.7, set[str]()), (3, {"p2"})], ids=["loose agreement", "close agreement"]
)
def test_a_few_rows_contradict_only_others_that_agree_closely(common: float, left_out: set[str]) -> None:
    parts = [np.where(ROW_OF_ELEMENT < 16, random_part(seed, common=common), ZEROS) for seed in range(3)]

    assert ever_left_out([parts[0], parts[1], -parts[2]]) == left_out


@pytest.mark.parametrize(
    "noise_n", [sparse_part(2, ROW_OF_ELEMENT % 8 == 0), random_part(2, length=100)], ids=["sparse", "oversized"]
)
def test_noise_among_dense_updates_is_left_out(noise_n: Vector) -> None:
    assert ever_left_out([random_part(0, common=2), random_part(1, common=2), noise_n]) == {"p2"}


def test_the_only_idle_peer_is_not_noise() -> None:
    assert not ever_left_out([random_part(0, common=2), random_part(1, common=2), WEIGHT_DECAY])


def test_the_only_busy_peer_is_not_noise() -> None:
    nearly_idle = [random_part(seed, length=0.05, common=2) for seed in (0, 1)]

    assert not ever_left_out([WEIGHT_DECAY, WEIGHT_DECAY, random_part(2)])
    assert not ever_left_out([*nearly_idle, random_part(2)], judge_with_peaks())


def counted_part_beside_two_idle(
    judge: Judge, idle_n: Vector, part_n: Vector, noisy_peer: int | None = None
) -> np.ndarray:
    """Merge two idle parts with `part_n`, and return what the guards have left of the latter."""
    mean_n = merge_parts(judge, [idle_n, idle_n, part_n], noisy_peer).values_n
    return 3 * mean_n - 2 * idle_n


@FOR_BOTH_KINDS_OF_IDLE
def test_the_only_peer_that_trained_a_chunk_counts_in_full(idle_n: Vector) -> None:
    counted_n = counted_part_beside_two_idle(judge_with_peaks(), idle_n, random_part(5))

    assert np.abs(counted_n - random_part(5)).max() < 1e-6


@FOR_BOTH_KINDS_OF_IDLE
def test_oversized_update_in_an_idle_chunk_is_clipped_by_the_other_peers_peaks(idle_n: Vector) -> None:
    judge = judge_with_peaks()

    for _ in range(10):
        counted_n = counted_part_beside_two_idle(judge, idle_n, random_part(5, length=1e6))
        assert np.linalg.norm(counted_n) == pytest.approx(MAX_MEDIAN_LENGTHS, rel=1e-3)


@pytest.mark.parametrize(("p2_peak", "noisy_peer"), [(1000, None), (1, 2)], ids=["was oversized", "adds noise"])
def test_oversized_or_noised_updates_get_no_higher_limit_in_an_idle_chunk(
    p2_peak: float, noisy_peer: int | None
) -> None:
    counted_n = counted_part_beside_two_idle(judge_with_peaks(p2_peak), WEIGHT_DECAY, random_part(5), noisy_peer)

    assert np.linalg.norm(counted_n) == pytest.approx(MAX_MEDIAN_LENGTHS * DECAY_LENGTH, rel=1e-3)


@pytest.mark.parametrize(("length", "counts_as"), [(1, 1), (1e6, MAX_MEDIAN_LENGTHS)])
def test_the_only_group_that_trained_a_chunk_is_limited_like_a_peer(length: float, counts_as: float) -> None:
    judge = Judge()

    def merge_group_means(lengths: list[float]) -> Vector:
        guarded_sum = make_guarded_sum(judge, roster_weight=3)
        for index, group_length in enumerate(lengths):
            data = CODEC.encode(random_part(index, group_length))
            guarded_sum.add_mean(data, weight=1, length=group_length, peers=[PeerId(f"p{index}")])
        return guarded_sum.merge().values_n

    merge_group_means([1, 1, 1])  # sets the peaks
    mean_n = merge_group_means([0, 0, length])

    assert np.linalg.norm(3 * mean_n) == pytest.approx(counts_as, rel=1e-3)


def test_charter_limits_an_oversized_update_without_peaks_and_the_owner_warns() -> None:
    warnings = list[str]()
    open_sums = GuardedOpenSums(RUN, roster_with_weights((1, 1, 1)), Judge(warnings.append))
    for sender, value in enumerate((0, 0, 5)):
        part_n = np.full(RUN.grid.length(0), value, np.float32)
        open_sums.add_part(chunk=0, sender=sender, data=RUN.codec.encode(part_n))

    mean_n = open_sums.take(chunk=0, own_index=0, goes_up=False).values_n

    # An inner step moves a weight by about the learning rate.
    plausible_change = RUN.charter.training.inner_lr * RUN.charter.training.inner_steps
    assert 3 * mean_n == pytest.approx(MAX_MEDIAN_LENGTHS * plausible_change, rel=1e-3)
    assert len(warnings) == 1
    assert warnings[0].startswith("an update of p2 is")


@pytest.mark.parametrize("busy_peers", [4, 1])
def test_peers_that_train_a_quarter_each_make_the_plain_mean_in_every_round(busy_peers: int) -> None:
    grid = Grid(elements=LENGTH, chunk_elements=256)
    quarter = grid.elements // 4
    codec = make_codec("int8", block_elements=128)
    random = np.random.default_rng(0)
    judges = {PeerId(f"p{index}"): Judge() for index in range(4)}
    residuals = [ZEROS] * 4

    for round_number in range(1, 9):
        updates = np.zeros((4, grid.elements), np.float32)
        for peer in range(busy_peers):
            updates[peer, peer * quarter : (peer + 1) * quarter] = random.normal(0, 1e-3, quarter)

        averaged = all_reduce(grid, codec, list(updates + residuals), round_number, judges)
        residuals = list(averaged.residuals_MF)

        plain_mean = updates.mean(axis=0)
        assert np.linalg.norm(averaged.mean_F - plain_mean) < 0.02 * np.linalg.norm(plain_mean)


def test_a_peak_is_forgotten_after_seven_rounds() -> None:
    peaks = Peaks()
    peak_by_round = list[float]()

    for round_number, rms in enumerate([9] + [1] * 8, start=1):
        peaks.begin(round_number, Training())
        peak_by_round.append(peaks.observe([OWNER], rms))

    assert peak_by_round == [9] * 7 + [1] * 2

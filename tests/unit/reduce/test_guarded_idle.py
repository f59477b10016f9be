"""Tests of guards when peers train different rows, as with other languages, rare experts or frozen layers."""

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
from tests.unit.reduce.guarded_sums import CODEC, LENGTH, ME, make_guarded_sum, random_part
from tests.unit.reduce.idle_parts import ZEROS, ever_left_out, merge_parts
from tests.unit.round.hand_reduction import RUN, roster_with_weights

DECAY = random_part(99, 0.003)
ROWS = np.arange(LENGTH) // 16
IDLE = pytest.mark.parametrize("idle_n", [ZEROS, DECAY], ids=["zeros", "weight decay"])


def after_a_busy_chunk(last_length: float = 1.0) -> Judge:
    judge = Judge()
    merge_parts(judge, [random_part(0), random_part(1), random_part(2, last_length)])
    return judge


def touching(seed: int, rows_n: np.ndarray) -> Vector:
    return DECAY + np.where(rows_n, random_part(seed), ZEROS)


@pytest.mark.parametrize(("most", "other"), [(1, 1), (1, 16), (10, 3)])
def test_a_peer_that_touches_unrelated_rows_is_not_noise(most: int, other: int) -> None:
    """`most` and `other` count the sixteenths of all rows that the first two peers and the third one touch."""
    assert not ever_left_out(
        [touching(0, most > ROWS % 16), touching(1, most > ROWS % 16), touching(2, other > ROWS // 16)]
    )


def test_an_update_that_points_the_others_way_is_not_noise() -> None:
    same_signs_n = np.copysign(random_part(2), random_part(3, common=3))
    assert not ever_left_out([random_part(0, common=3), random_part(1, common=3), same_signs_n])


@pytest.mark.parametrize(("common", "expected"), [(0.7, set[str]()), (3, {"p2"})])
def test_a_few_rows_contradict_only_others_that_agree_closely(common: float, expected: set[str]) -> None:
    first_n, second_n, third_n = (np.where(ROWS < 16, random_part(seed, common=common), ZEROS) for seed in range(3))
    assert ever_left_out([first_n, second_n, -third_n]) == expected


def test_sparse_or_loud_noise_among_dense_updates_is_left_out() -> None:
    for noise_n in (touching(2, ROWS % 8 == 0), random_part(2, 100)):
        assert ever_left_out([random_part(0, common=2), random_part(1, common=2), noise_n]) == {"p2"}


def test_neither_the_only_idle_peer_nor_the_only_busy_one_is_noise() -> None:
    assert not ever_left_out([random_part(0, common=2), random_part(1, common=2), DECAY])
    assert not ever_left_out([DECAY, DECAY, random_part(2)])
    assert not ever_left_out(
        [random_part(0, 0.05, common=2), random_part(1, 0.05, common=2), random_part(2)], after_a_busy_chunk()
    )


@IDLE
def test_the_only_peer_that_trained_a_chunk_counts_in_full(idle_n: Vector) -> None:
    mean_n = merge_parts(after_a_busy_chunk(), [idle_n, idle_n, random_part(5)]).values_n
    assert np.abs(3 * mean_n - 2 * idle_n - random_part(5)).max() < 1e-6


@IDLE
def test_oversized_update_in_an_idle_chunk_is_clipped_by_the_other_peers_peaks(idle_n: Vector) -> None:
    judge = after_a_busy_chunk()
    for _ in range(10):
        mean_n = merge_parts(judge, [idle_n, idle_n, random_part(5, 1e6)]).values_n
        assert np.linalg.norm(3 * mean_n - 2 * idle_n) == pytest.approx(MAX_MEDIAN_LENGTHS, rel=1e-3)


def test_oversized_or_noised_updates_get_no_higher_limit_in_an_idle_chunk() -> None:
    for judge, private in ((after_a_busy_chunk(1000), None), (after_a_busy_chunk(), 2)):
        mean_n = merge_parts(judge, [DECAY, DECAY, random_part(5)], private).values_n
        assert np.linalg.norm(3 * mean_n - 2 * DECAY) == pytest.approx(MAX_MEDIAN_LENGTHS * 0.003, rel=1e-3)


@pytest.mark.parametrize(("length", "counts_as"), [(1, 1), (1e6, MAX_MEDIAN_LENGTHS)])
def test_the_only_group_that_trained_a_chunk_is_limited_like_a_peer(length: float, counts_as: float) -> None:
    judge = Judge()
    mean_n = ZEROS
    for lengths in ((1, 1, 1), (0, 0, length)):
        updates = make_guarded_sum(judge, 3)
        for number, one in enumerate(lengths):
            updates.add_mean(CODEC.encode(random_part(number, one)), 1, one, [PeerId(f"p{number}")])
        mean_n = updates.merge().values_n
    assert np.linalg.norm(3 * mean_n) == pytest.approx(counts_as, rel=1e-3)


def test_charter_limits_an_oversized_update_without_peaks_and_the_owner_warns() -> None:
    messages = list[str]()
    training = RUN.charter.training
    open_sums = GuardedOpenSums(RUN, roster_with_weights((1, 1, 1)), Judge(messages.append))
    for participant, value in enumerate((0, 0, 5)):
        open_sums.add_part(0, participant, RUN.codec.encode(np.full(RUN.grid.length(0), value, np.float32)))
    mean_n = open_sums.take(0, 0, goes_up=False).values_n
    assert 3 * mean_n == pytest.approx(MAX_MEDIAN_LENGTHS * training.inner_lr * training.inner_steps, rel=1e-3)
    assert len(messages) == 1
    assert messages[0].startswith("an update of p2 is")


@pytest.mark.parametrize("busy", [4, 1])
def test_peers_that_train_a_quarter_each_make_the_plain_mean_in_every_round(busy: int) -> None:
    """The other peers give nothing but zeros."""
    grid = Grid(16 * 256, 256)
    random = np.random.default_rng(0)
    judges = {PeerId(f"p{number}"): Judge() for number in range(4)}
    residuals_PN = [ZEROS] * 4
    for round_number in range(1, 9):
        x_PN = np.zeros((4, grid.elements), np.float32)
        for peer in range(busy):
            x_PN[peer].reshape(4, -1)[peer] = random.normal(0, 1e-3, grid.elements // 4)
        averaged = all_reduce(grid, make_codec("int8", 128), list(x_PN + residuals_PN), round_number, judges)
        residuals_PN = list(averaged.residuals_MF)
        assert np.linalg.norm(averaged.mean_F - x_PN.mean(axis=0)) < 0.02 * np.linalg.norm(x_PN.mean(axis=0))


def test_a_peak_is_forgotten_after_some_rounds() -> None:
    peaks = Peaks()
    found = list[float]()
    for round_number in range(1, 10):
        peaks.begin(round_number, Training())
        found.append(peaks.observe([ME], 9 if round_number == 1 else 1))
    assert found == [9] * 7 + [1] * 2

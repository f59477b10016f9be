"""Tests that guards spare a peer whose dense updates are unrelated to the rest, as if it trained on another language.

An owner's `Judge` leaves out peers whose parts (chunks of updates) contradict the others or are noise. What tells an
unrelated but real update from noise is its structure: some columns of a weight matrix change more than others.
"""

import numpy as np
import pytest

from swarm.identity.peer_id import PeerId
from swarm.reduce.judge import Judge
from swarm.reduce.magnitudes import structure_score
from swarm.vector.codec import BLOCK_ELEMENTS, make_codec
from swarm.vector.grid import Vector
from tests.unit.reduce.guarded_sums import LENGTH, ZEROS, ever_left_out, left_out_after_rounds, merge_parts, random_part


def with_structure(x_n: Vector, width: int = 128) -> Vector:
    """Scale the columns of `x_n`, read as a matrix of this width, by different random factors."""
    column_factors = np.random.default_rng(0).lognormal(0, 0.4, width)
    return (x_n * np.resize(column_factors, x_n.size)).astype(np.float32)


def after_three_agreeing_parts(p3_part_n: Vector) -> list[Vector]:
    agreeing = [random_part(seed, common=2) for seed in range(3)]
    return [*agreeing, p3_part_n]


@pytest.mark.parametrize("codec_name", ["int8", "int2"])
@pytest.mark.parametrize("width", [128, 344])
def test_an_orthogonalised_update_has_structure_and_noise_has_none(codec_name: str, width: int) -> None:
    """Optimizers such as Muon orthogonalise their updates, which evens out much of the structure."""
    codec = make_codec(codec_name, BLOCK_ELEMENTS[codec_name])
    noise_n = np.random.default_rng(1).normal(size=64 * width)
    left, _, right = np.linalg.svd(with_structure(noise_n, width).reshape(64, width), full_matrices=False)
    orthogonalised_n = (left @ right).ravel()

    def quantise(x_n: np.ndarray) -> Vector:
        decoded_n = np.empty(x_n.size, np.float32)
        codec.decode_into(codec.encode(x_n.astype(np.float32)), decoded_n)
        return decoded_n

    assert structure_score(quantise(orthogonalised_n)) > 10
    assert abs(structure_score(quantise(noise_n))) < 3


def test_zeros_have_no_structure() -> None:
    assert structure_score(ZEROS) == 0
    assert structure_score(ZEROS[:1]) == 0


def test_an_unrelated_update_is_noise_only_without_structure() -> None:
    unrelated_n = random_part(3)

    assert not ever_left_out(after_three_agreeing_parts(with_structure(unrelated_n)))
    assert ever_left_out(after_three_agreeing_parts(unrelated_n)) == {"p3"}


def test_an_update_may_oppose_the_others_a_little_if_its_structure_is_its_own() -> None:
    """This happens in a model's output layer. The update's cosine with the others is -0.2, and theirs is 0.3."""
    others_magnitudes_n = np.where(np.arange(LENGTH) % 2, 1, 0.4).astype(np.float32)
    others = [others_magnitudes_n * random_part(seed, common=0.65) for seed in range(3)]
    opposing_n = -random_part(3, common=0.5)

    assert not ever_left_out([*others, with_structure(opposing_n)])
    assert ever_left_out([*others, others_magnitudes_n * opposing_n]) == {"p3"}


def test_negated_update_is_excluded_even_if_it_has_structure() -> None:
    negated_n = with_structure(-np.sign(random_part(3, common=2)))

    assert ever_left_out(after_three_agreeing_parts(negated_n)) == {"p3"}


def test_weak_agreement_readmits_an_honest_peer_but_not_a_negated_one() -> None:
    judge = Judge()
    assert left_out_after_rounds(judge, p5_factor=-1, rounds=1, common=0.5) == {"p5"}

    assert left_out_after_rounds(judge, p5_factor=-1, rounds=3, common=0.3) == {"p5"}
    assert not left_out_after_rounds(judge, p5_factor=1, rounds=10, common=0.3)


def test_weak_agreement_is_not_enough_to_exclude_a_peer() -> None:
    assert not left_out_after_rounds(Judge(), p5_factor=-1, rounds=3, common=0.3)


def test_judge_reports_that_a_negated_update_disagrees_in_direction_but_not_in_magnitudes() -> None:
    judge = Judge()

    merge_parts(judge, after_three_agreeing_parts(-random_part(3, common=2)))

    direction_share, magnitude_share = judge.shares(PeerId("p3"))
    assert direction_share == pytest.approx(-1, abs=0.1)
    assert magnitude_share == pytest.approx(1, abs=0.1)

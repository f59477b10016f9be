"""Tests of guards when one peer's dense updates are unrelated to the rest, as when it trains on another language."""

import numpy as np
import pytest

from swarm.charter.manifest import BLOCK_ELEMENTS
from swarm.identity.peer_id import PeerId
from swarm.reduce.judge import Judge
from swarm.reduce.magnitudes import structure_score
from swarm.vector.codec import make_codec
from swarm.vector.grid import Vector
from tests.unit.reduce.guarded_sums import LENGTH, left_out_after_rounds, random_part
from tests.unit.reduce.idle_parts import ZEROS, ever_left_out, merge_parts


def uneven(x_n: Vector, width: int = 128) -> Vector:
    """Scale the columns of `x_n`, read as a matrix of this width, by different random factors."""
    sizes = np.random.default_rng(0).lognormal(0, 0.4, width)
    return (x_n * np.resize(sizes, x_n.size)).astype(np.float32)


def beside_three(last_n: Vector, common: float) -> list[Vector]:
    return [*(random_part(seed, common=common) for seed in range(3)), last_n]


@pytest.mark.parametrize("codec_name", ["int8", "int2"])
@pytest.mark.parametrize("width", [128, 344])
def test_an_orthogonalised_update_has_structure_and_noise_has_none(codec_name: str, width: int) -> None:
    codec = make_codec(codec_name, BLOCK_ELEMENTS[codec_name])
    noise_n = np.random.default_rng(1).normal(size=64 * width)

    def received(x_n: np.ndarray) -> Vector:
        decoded_n = np.empty(x_n.size, np.float32)
        codec.decode_into(codec.encode(x_n.astype(np.float32)), decoded_n)
        return decoded_n

    left, _, right = np.linalg.svd(uneven(noise_n, width).reshape(64, width), full_matrices=False)
    assert structure_score(received((left @ right).ravel())) > 10
    assert abs(structure_score(received(noise_n))) < 3
    assert structure_score(ZEROS) == structure_score(ZEROS[:1]) == 0


def test_an_unrelated_update_is_noise_only_without_structure() -> None:
    assert not ever_left_out(beside_three(uneven(random_part(3)), common=2))
    assert ever_left_out(beside_three(random_part(3), common=2)) == {"p3"}


def test_a_structured_update_may_oppose_the_others_a_little() -> None:
    """As in a model's head. Its cosine with the others is -0.2, and theirs 0.3."""
    places_n = np.where(np.arange(LENGTH) % 2, 1, 0.4).astype(np.float32)
    others = [places_n * random_part(seed, common=0.65) for seed in range(3)]
    assert not ever_left_out([*others, uneven(-random_part(3, common=0.5))])
    assert ever_left_out([*others, places_n * -random_part(3, common=0.5)]) == {"p3"}, "with the others' magnitudes"


def test_negated_update_is_excluded_even_if_it_has_structure() -> None:
    assert ever_left_out(beside_three(uneven(-np.sign(random_part(3, common=2))), common=2)) == {"p3"}


def test_weak_agreement_readmits_an_honest_peer_but_not_a_negated_one() -> None:
    judge = Judge()
    assert left_out_after_rounds(judge, -1, 1, common=0.5) == {"p5"}
    assert left_out_after_rounds(judge, -1, 3, common=0.3) == {"p5"}
    assert left_out_after_rounds(judge, 1, 10, common=0.3) == frozenset()
    assert not left_out_after_rounds(Judge(), -1, 3, common=0.3), "faint agreement leaves nobody out"


def test_judge_reports_a_peers_shares() -> None:
    merge_parts(judge := Judge(), beside_three(-random_part(3, common=2), common=2))
    assert judge.shares(PeerId("p3")) == pytest.approx((-1, 1), abs=0.1)

"""Benchmarks fill each peer's vector from a seed, so that any peer can tell how far a result is from the true mean."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.workers import sample
from tests.long import example_count


def make_vector(elements: int, *, round_index: int, rank: int = 0) -> torch.Tensor:
    vector = torch.empty(elements)
    sample.fill(vector, round_index=round_index, rank=rank)
    return vector


@settings(max_examples=example_count(20))
@given(
    peers=st.integers(2, 5),
    elements=st.integers(1_000, 4 * sample.PIECE_ELEMENTS),
    round_index=st.integers(0, 500),
)
def test_the_average_is_recognised_and_a_lone_vector_is_not(peers: int, elements: int, round_index: int) -> None:
    vectors = torch.stack([make_vector(elements, round_index=round_index, rank=rank) for rank in range(peers)])

    error_of_mean = sample.rms_error(vectors.mean(dim=0), round_index=round_index, world=peers)
    error_of_one_vector = sample.rms_error(vectors[0], round_index=round_index, world=peers)

    assert error_of_mean < 1e-6
    # The error is relative to the mean, whose variance is 1 / peers. One vector differs from it by 1 - 1 / peers.
    assert error_of_one_vector == pytest.approx((peers - 1) ** 0.5, rel=0.2)


def test_vectors_are_repeatable_and_differ_between_rounds() -> None:
    first_round = make_vector(1_000, round_index=1)

    assert torch.equal(first_round, make_vector(1_000, round_index=1))
    assert not torch.equal(first_round, make_vector(1_000, round_index=2))


def test_the_error_of_noise_is_its_relative_size() -> None:
    mean = torch.stack([make_vector(50_000, round_index=1, rank=rank) for rank in range(2)]).mean(dim=0)
    noise = 0.05 * mean.std() * torch.randn(50_000, generator=torch.Generator().manual_seed(1))

    assert sample.rms_error(mean + noise, round_index=1, world=2) == pytest.approx(0.05, rel=0.05)

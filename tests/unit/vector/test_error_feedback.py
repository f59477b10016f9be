"""Error feedback: over many rounds, updates are applied in full."""

import numpy as np
import pytest

from swarm.reduce.delivery import scale_error
from swarm.vector.codec import make_codec

CODECS = ("float32", "bfloat16", "int8", "int4")


def gaussian(elements: int, seed: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(elements).astype(np.float32)


def test_owners_error_is_scaled_to_cover_all_contributors() -> None:
    lost = np.array([0.25], np.float32)  # the intended value was 1, and 0.75 was sent
    scale_error(lost, 8 / 2)
    assert lost.tolist() == [1.0]


def test_owners_error_is_unscaled_if_it_is_the_only_contributor() -> None:
    lost = gaussian(8, 2)
    scale_error(lost, 1)
    assert lost.tobytes() == gaussian(8, 2).tobytes()


@pytest.mark.parametrize("name", CODECS)
def test_encoding_error_is_the_input_minus_the_decoded_value(name: str) -> None:
    codec = make_codec(name, 64)
    x = gaussian(1000, 3)
    lost = np.full(1000, np.nan, np.float32)
    data = codec.encode(x, lost)
    assert data == codec.encode(x)
    assert lost.tobytes() == (x - codec.decode(data, 1000)).tobytes()


def test_a_constant_update_arrives_whole_although_single_rounds_lose_most_of_it() -> None:
    """Small values beside one large one: int8 alone would round most of them to zero for ever."""
    update = gaussian(256, 1) * np.float32(0.003)
    update[0] = 1
    codec = make_codec("int8", 256)
    without = codec.decode(codec.encode(update), 256)
    assert np.count_nonzero(without) < 130

    rounds = 400
    applied = np.zeros(256, np.float64)
    residual = np.zeros(256, np.float32)
    for round_number in range(rounds):
        x = update + residual
        if round_number % 3 == 1:
            residual = x  # not counted: nothing is lost, only late
            continue
        applied += codec.decode(codec.encode(x, residual), 256)
    np.testing.assert_allclose(applied / rounds, update, atol=2e-4)
    np.testing.assert_allclose(applied + residual, update * np.float64(rounds), atol=1e-3)


def test_scaled_owner_feedback_cancels_the_error_of_quantising_the_mean() -> None:
    """Three peers of weights 1, 2, 5 own the chunk in turn, and add their own part as it is."""
    weights = (1, 2, 5)
    total = sum(weights)
    codec = make_codec("int8", 64)
    updates = [gaussian(256, seed) for seed in range(3)]
    true_mean = sum((w * u.astype(np.float64) for w, u in zip(weights, updates, strict=True))) / total
    rounds = 300

    def mean_error(*, with_share: bool) -> float:
        applied = np.zeros(256, np.float64)
        residuals = [np.zeros(256, np.float32) for _ in weights]
        for round_number in range(rounds):
            owner = round_number % 3
            sum_n = np.zeros(256, np.float32)
            for peer, weight in enumerate(weights):
                x = updates[peer] + residuals[peer]
                if peer == owner:
                    sum_n += x * np.float32(weight)
                else:
                    codec.accumulate(codec.encode(x, residuals[peer]), 256, weight, sum_n)
            mean = sum_n / np.float32(total)
            applied += codec.decode(codec.encode(mean, residuals[owner]), 256)
            if with_share:
                scale_error(residuals[owner], total / weights[owner])
            else:
                residuals[owner][:] = 0
        return float(np.abs(applied / rounds - true_mean).max())

    assert mean_error(with_share=True) < 5e-4
    assert mean_error(with_share=False) > 2e-3

"""Error feedback: a peer keeps what quantisation has lost, its *residual*, and adds that to its next update.

Over many rounds, updates are thus applied in full. Each chunk's mean is computed by one peer, its *owner*, and is then
quantised too. The owner keeps that error as its residual, scaled up because its weight is only a part of the mean.
"""

import numpy as np
import pytest

from swarm.reduce.delivery import scale_error
from swarm.vector.codec import make_codec
from tests.unit.vector.arrays import gaussian

ELEMENTS = 256


def test_owners_error_is_scaled_to_cover_all_contributors() -> None:
    error = np.array([0.25], np.float32)
    total_weight = 8
    owners_weight = 2

    scale_error(error, total_weight / owners_weight)

    assert error.tolist() == [1.0]


def test_owners_error_is_unscaled_if_it_is_the_only_contributor() -> None:
    error = gaussian(8, seed=2)

    scale_error(error, 1)

    assert error.tobytes() == gaussian(8, seed=2).tobytes()


@pytest.mark.parametrize("name", ["float32", "bfloat16", "int8", "int4"])
def test_encoding_error_is_the_input_minus_the_decoded_value(name: str) -> None:
    codec = make_codec(name, 64)
    values = gaussian(1000, seed=3)
    error = np.full_like(values, np.nan)

    data = codec.encode(values, lost_N=error)

    assert data == codec.encode(values)
    assert error.tobytes() == (values - codec.decode(data, values.size)).tobytes()


def test_a_constant_update_arrives_whole_although_single_rounds_lose_most_of_it() -> None:
    # Beside one large value, int8 rounds most of the small ones to zero.
    update = gaussian(ELEMENTS, seed=1) * np.float32(0.003)
    update[0] = 1
    codec = make_codec("int8", ELEMENTS)
    assert np.count_nonzero(codec.decode(codec.encode(update), ELEMENTS)) < 130

    rounds = 400
    applied = np.zeros(ELEMENTS, np.float64)
    residual = np.zeros(ELEMENTS, np.float32)
    for round_number in range(rounds):
        to_send = update + residual
        if round_number % 3 == 1:  # every third round goes by without this peer
            residual = to_send
        else:
            applied += codec.decode(codec.encode(to_send, lost_N=residual), ELEMENTS)

    np.testing.assert_allclose(applied / rounds, update, atol=2e-4)
    np.testing.assert_allclose(applied + residual, update * np.float64(rounds), atol=1e-3)


def measure_long_run_error(*, owner_keeps_error: bool) -> float:
    """Average three constant updates for many rounds, and return the largest error of the mean of those rounds."""
    weights = (1, 2, 5)
    total_weight = sum(weights)
    rounds = 300
    codec = make_codec("int8", 64)
    updates = [gaussian(ELEMENTS, seed) for seed in range(len(weights))]
    residuals = [np.zeros(ELEMENTS, np.float32) for _ in weights]
    applied = np.zeros(ELEMENTS, np.float64)

    for round_number in range(rounds):
        owner = round_number % len(weights)
        weighted_sum = np.zeros(ELEMENTS, np.float32)
        for peer, weight in enumerate(weights):
            to_send = updates[peer] + residuals[peer]
            if peer == owner:  # its own update need not travel, and so is not quantised
                weighted_sum += to_send * np.float32(weight)
            else:
                codec.accumulate(codec.encode(to_send, lost_N=residuals[peer]), ELEMENTS, weight, weighted_sum)

        mean = weighted_sum / np.float32(total_weight)
        applied += codec.decode(codec.encode(mean, lost_N=residuals[owner]), ELEMENTS)
        if owner_keeps_error:
            scale_error(residuals[owner], total_weight / weights[owner])
        else:
            residuals[owner][:] = 0

    true_mean = np.average(np.array(updates, np.float64), axis=0, weights=weights)
    return float(np.abs(applied / rounds - true_mean).max())


def test_scaled_owner_feedback_cancels_the_error_of_quantising_the_mean() -> None:
    assert measure_long_run_error(owner_keeps_error=True) < 5e-4
    assert measure_long_run_error(owner_keeps_error=False) > 2e-3

"""Tests how a build reshapes its peer's mean step before it repeats that step."""

import numpy as np
import pytest

from peers.tools.build.auto.warm_start import flatten_spectrum


@pytest.mark.parametrize(("rows", "columns"), [(9, 40), (40, 9)])
def test_dominant_direction_shrinks_and_weak_ones_grow(rows: int, columns: int) -> None:
    generator = np.random.default_rng(0)
    left, _ = np.linalg.qr(generator.standard_normal((rows, 9), np.float32))
    right, _ = np.linalg.qr(generator.standard_normal((columns, 9), np.float32))
    values = np.array([7.0] + [2.0] * 8, np.float32)  # their root mean square is 3

    flattened = flatten_spectrum((left * values) @ right.T)

    np.testing.assert_allclose(left.T @ flattened @ right, np.diag([4.0] + [2.75] * 8), atol=1e-5)


@pytest.mark.parametrize("rank", [1, 2, 4])
@pytest.mark.parametrize("value", [0.0, 1.0])
def test_step_in_one_direction_is_shortened_and_gains_no_other(rank: int, value: float) -> None:
    step = np.full((rank, 20), value, np.float32)

    np.testing.assert_allclose(flatten_spectrum(step), 0.6 * step, atol=1e-5)

"""Tests that adding the residual to an update also measures the sum, which saves the policy gate a pass over it.

The measure is the largest root mean square (RMS) of any chunk. `add_to` returns None where it has not measured it.
"""

import asyncio

import numpy as np
import pytest

from swarm.storage.residual import Residual
from swarm.vector.grid import Fragments, Grid
from swarm.vector.passes import largest_rms

GRID = Grid(elements=1000, chunk_elements=256)


def make_update() -> np.ndarray:
    return np.linspace(-1, 2, GRID.elements, dtype=np.float32)


def test_adding_an_empty_residual_measures_nothing() -> None:
    assert asyncio.run(Residual(Fragments(GRID)).add_to(fragment=0, x_F=make_update(), scale=2.0)) is None


@pytest.mark.parametrize("last_value", [1.0, 1e4, np.nan])
def test_adding_the_residual_measures_the_same_rms_as_the_gate(last_value: float) -> None:
    residual = Residual(Fragments(GRID))
    asyncio.run(residual.keep(fragment=0, x_F=make_update()))
    update_N = make_update()
    update_N[-1] = last_value

    rms = asyncio.run(residual.add_to(fragment=0, x_F=update_N, scale=2.0))

    assert rms == pytest.approx(largest_rms(update_N, GRID), rel=1e-5, nan_ok=True)


def test_update_that_begins_with_running_statistics_is_not_measured() -> None:
    residual = Residual(Fragments(GRID))
    asyncio.run(residual.keep(fragment=0, x_F=make_update()))

    residual.statistics = 3

    assert asyncio.run(residual.add_to(fragment=0, x_F=make_update())) is None

"""Tests that adding the residual returns the update's largest RMS for the gate, or None if it did not measure it."""

import asyncio

import numpy as np
import pytest

from swarm.storage.residual import Residual
from swarm.vector.grid import Fragments, Grid
from swarm.vector.passes import largest_rms

GRID = Grid(1000, 256)


@pytest.mark.parametrize("last", [1.0, 1e4, np.nan])
def test_adding_the_residual_measures_the_same_rms_as_the_gate(last: float) -> None:
    async def main() -> None:
        residual = Residual(Fragments(GRID, 1))
        x_N = np.linspace(-1, 2, GRID.elements, dtype=np.float32)
        assert await residual.add_to(0, x_N, 2.0) is None
        await residual.keep(0, x_N)
        x_N[-1] = last
        assert await residual.add_to(0, x_N, 2.0) == pytest.approx(largest_rms(x_N, GRID), rel=1e-5, nan_ok=True)
        residual.statistics = 3
        assert await residual.add_to(0, x_N) is None

    asyncio.run(main())

"""Tests of the factor by which a slow peer scales up its updates."""

import math

import pytest
from msgspec.structs import replace

from benchmarks.home.charters import founded_charter
from swarm.chain.run import Run
from swarm.charter.manifest import Nesterov

CHARTER = founded_charter(10**9, 20.0)
STEP = CHARTER.training.batch_size * CHARTER.training.sequence_length


@pytest.mark.parametrize(
    ("steps", "fastest", "scale"),
    [(1, 1, 1.0), (2, 8, 2.0), (1, 4, 2.0), (2, 800, 2.0), (8, 800, 1.0), (0, 8, math.sqrt(10))],
)
def test_only_peers_below_the_planned_speed_scale_and_claims_cannot_raise_the_factor(
    steps: int, fastest: int, scale: float
) -> None:
    assert Run(CHARTER).update_scale(steps * STEP, fastest * STEP) == scale


def test_a_run_with_a_fixed_outer_rate_scales_nothing() -> None:
    assert Run(replace(CHARTER, outer=Nesterov(lr=1.4, momentum=0.0))).update_scale(STEP, 8 * STEP) == 1

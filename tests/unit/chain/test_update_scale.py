"""Tests of the factor by which a slow peer scales up its updates, which would otherwise shorten the mean.

The factor is the square root of how many times slower the peer is than the fastest one. Speeds above the planned one,
here 8 steps a round, do not count.
"""

import math

import pytest
from msgspec.structs import replace

from benchmarks.home.charters import founded_charter
from swarm.chain.run import Run
from swarm.charter.manifest import Nesterov

CHARTER = founded_charter(parameters=10**9, link_mbit=20.0)
TOKENS_PER_STEP = CHARTER.training.batch_size * CHARTER.training.sequence_length


@pytest.mark.parametrize(
    ("own_steps", "fastest_steps", "scale"),
    [
        pytest.param(1, 1, 1.0, id="all are equally slow"),
        pytest.param(2, 8, 2.0, id="a quarter of the planned speed"),
        pytest.param(1, 4, 2.0, id="a quarter of a slow peer's speed"),
        pytest.param(2, 800, 2.0, id="a huge claim does not raise it"),
        pytest.param(8, 800, 1.0, id="at the planned speed"),
        pytest.param(0, 8, math.sqrt(10), id="at most ten times slower"),
    ],
)
def test_only_peers_below_the_planned_speed_scale_and_claims_cannot_raise_the_factor(
    own_steps: int, fastest_steps: int, scale: float
) -> None:
    assert Run(CHARTER).update_scale(own_steps * TOKENS_PER_STEP, fastest_steps * TOKENS_PER_STEP) == scale


def test_a_run_with_a_fixed_outer_rate_scales_nothing() -> None:
    run = Run(replace(CHARTER, outer=Nesterov(lr=1.4, momentum=0.0)))

    assert run.update_scale(tokens=TOKENS_PER_STEP, reference_tokens=8 * TOKENS_PER_STEP) == 1

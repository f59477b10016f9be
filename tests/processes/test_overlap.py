"""Tests the measurement of `tapestry bench overlap`, on real rate-limited links and with a very small model.

That benchmark measures which share of their time trainers spend computing while rounds run beside them.
"""

from benchmarks.overlap.measure import measure
from benchmarks.overlap.rows import ScaledRun
from tests.long import LAB
from tests.needs import NEEDS_EMULATED_NETWORK

pytestmark = NEEDS_EMULATED_NETWORK

PEERS = 2
BITS_PER_PARAMETER = 2


@LAB
def test_trainers_compute_until_their_rounds_cross_the_links() -> None:
    run = ScaledRun(parameters=600_000, step_s=0.05, inner_steps=10, link_bps=10_000_000, round_trip_s=0.004)
    messages: list[str] = []

    result = measure("tiny", run, phases=2, notify=messages.append, count=PEERS)

    assert 0 < result.compute_share < 1
    assert result.steps_per_round > 0
    assert 0 < result.counted_share <= 1
    # A round takes at least as long as sending half of an update to the other peer.
    update_s = BITS_PER_PARAMETER * run.parameters / run.link_bps
    assert result.round_s > update_s / 2
    progress_lines = [line for line in messages if " of 20 steps: " in line]  # two phases of ten steps
    assert len(progress_lines) == 2

"""`tapestry bench overlap` with real engines on shaped links, and a model so small that it takes a moment."""

from benchmarks.overlap.measure import measure
from benchmarks.overlap.rows import ScaledRun
from tests.long import LAB
from tests.processes.namespace_support import refusal_expected_where_impossible


@LAB
def test_trainers_compute_until_their_rounds_cross_the_links() -> None:
    played = ScaledRun(parameters=600_000, step_s=0.05, inner_steps=10, link_bps=10_000_000, round_trip_s=0.004)
    messages: list[str] = []
    with refusal_expected_where_impossible():
        found = measure("tiny", played, phases=2, notify=messages.append, count=2)
        assert 0 < found.compute_share < 1
        assert found.steps_per_round > 0
        assert 0 < found.counted_share <= 1
        assert found.round_s > 2 * played.parameters / played.link_bps / 2, "half an update of 2 bits has to leave"
        assert len([line for line in messages if " of 20 steps: " in line]) == 2

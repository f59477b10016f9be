"""`tapestry bench memory`: bytes per parameter of an engine whose memory is known."""

import pytest

from benchmarks.allreduce.rounds import measure_idle, measure_peak_bytes
from benchmarks.workers.interface import Plan, Site
from tests.long import LONG
from tests.unit.benchmarks.bench_toy_worker import TOY_WORKER


@LONG
def test_memory_per_parameter_of_a_peer_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("benchmarks.allreduce.rounds._MEMORY_ROUNDS", 3)  # the toy engine's rounds are all alike
    # Beside its float32 vector, the toy engine "hoarder" allocates a float64 for each element.
    plan = Plan(worker=TOY_WORKER, sites=(Site(),), codec="hoarder", elements=20_000_000)

    idle_bytes = max(sample["peak_bytes"] for sample in measure_idle(plan))

    assert (measure_peak_bytes(plan) - idle_bytes) / plan.elements == pytest.approx(4 + 8, rel=0.05)

"""`tapestry bench memory`: bytes per parameter of an engine whose memory is known."""

import pytest

from benchmarks.allreduce.rounds import bytes_per_parameter
from benchmarks.workers.interface import Plan, Site
from tests.long import LONG


@LONG
def test_memory_per_parameter_of_a_peer_is_measured() -> None:
    toy = "tests.unit.benchmarks.bench_toy_worker:ToyWorker"
    plan = Plan(worker=toy, sites=(Site(),), codec="hoarder", elements=20_000_000)
    # The input vector, and a float64 for each element of it.
    assert bytes_per_parameter(plan, lambda _: None) == pytest.approx(4 + 8, rel=0.05)

"""`tapestry bench memory`: bytes per parameter of an engine whose memory is known."""

import pytest

from benchmarks.allreduce.memory import bytes_per_parameter
from benchmarks.allreduce.rounds import Plan
from tests.long import LONG


@LONG
def test_what_a_peer_holds_for_each_parameter_is_found() -> None:
    plan = Plan(
        module="tests.unit.benchmarks.bench_toy_worker", codec="hoarder", peers=1, elements=20_000_000, rounds=1
    )
    # The input vector, and a float64 for each element of it.
    assert bytes_per_parameter(plan, lambda _: None) == pytest.approx(4 + 8, rel=0.05)

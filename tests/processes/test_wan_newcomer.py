"""Tests a newcomer's download in the WAN lab, with real processes and links, and one source peer that lies.

If this user cannot create network namespaces, the test asserts that the lab reports that in one line.
"""

from benchmarks.wan import state_measure
from benchmarks.wan.scenarios import StateScenario
from benchmarks.wan.topology import Host, Topology
from tests.long import LAB
from tests.processes.namespace_support import refusal_expected_where_impossible

_MBIT = 1_000_000
_MB = 1_000_000


@LAB
def test_lying_source_costs_a_piece_and_never_a_wrong_byte() -> None:
    hosts = tuple(Host(rate_bps=rate * _MBIT) for rate in (40, 40, 120))
    scenario = StateScenario(name="small", about="", topology=Topology(hosts=hosts, round_trip_s=0.02), liars=1, mb=8)
    with refusal_expected_where_impossible():
        found = state_measure.measure_joins(scenario, times=1, notify=lambda _: None)
        assert found.rounds == 1  # a wrong state would have raised
        assert 8 * _MB < found.received_bytes <= 12 * _MB
        assert found.seconds > scenario.ideal_s(8 * _MB)

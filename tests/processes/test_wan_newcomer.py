"""Tests a newcomer's download in the WAN lab, with real processes and links, and one source peer that lies."""

from benchmarks.wan import state_measure
from benchmarks.wan.scenarios import StateScenario
from benchmarks.wan.topology import Host, Topology
from tests.long import LAB
from tests.needs import NEEDS_EMULATED_NETWORK

pytestmark = NEEDS_EMULATED_NETWORK

MBIT = 1_000_000
MB = 1_000_000
STATE_MB = 8


@LAB
def test_lying_source_costs_a_piece_and_never_a_wrong_byte() -> None:
    source = Host(rate_bps=40 * MBIT)
    newcomer = Host(rate_bps=120 * MBIT)
    topology = Topology(hosts=(source, source, newcomer), round_trip_s=0.02)
    scenario = StateScenario(name="small", about="", topology=topology, liars=1, mb=STATE_MB)

    # This raises an error if the newcomer ends up with a wrong state.
    result = state_measure.measure_joins(scenario, times=1, notify=lambda message: None)

    assert result.rounds == 1
    # The newcomer has to fetch the liar's pieces again, but does not start over.
    assert STATE_MB * MB < result.received_bytes <= 1.5 * STATE_MB * MB
    assert result.seconds > scenario.ideal_s(STATE_MB * MB)

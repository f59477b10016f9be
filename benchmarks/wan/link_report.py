"""`tapestry bench wan --links`: measures how fast plain TCP is on each scenario's links, and the CPU time of the lab.

This checks the lab itself. TCP's own headers cost 4.4 % of a rate (1,448 bytes of content in 1,514 of packet), so that
no transfer can show more than 95.6 %. In the crowd every host sends one stream to the host half a list away, all at
once. With two regions every stream crosses the border.
"""

from collections.abc import Sequence

import msgspec

from benchmarks.harness import Say
from benchmarks.wan import lab, probe
from benchmarks.wan.scenarios import AnyScenario
from benchmarks.wan.topology import Topology

_SECONDS = 6.0


class Links(msgspec.Struct, frozen=True, kw_only=True):
    """One scenario's links, as set and as found."""

    name: str
    set_round_trip_s: float
    """Between the first host and the last."""
    round_trip_s: float
    one_share: float
    """Rate of one stream from the first host to the last, as a share of the slowest link between them."""
    crowd_bps: float
    crowd_share: float
    """Rate of all streams together, as a share of the rate that the links allow."""
    link_cores: float
    """CPU seconds of the link process per second of the crowd; the kernel uses most of them for forwarding and TCP."""
    core_drops: int


def to_text(found: Sequence[Links]) -> str:
    """A line for each."""
    return "\n".join(
        f"{one.name:<16} round trip {one.round_trip_s * 1e3:.1f} ms of {one.set_round_trip_s * 1e3:.0f} set, "
        f"one flow {one.one_share:.1%} of the rate, crowd {one.crowd_bps / 1e6:.0f} Mbit/s, {one.crowd_share:.1%}, "
        f"{one.link_cores:.2f} cores, {one.core_drops} dropped"
        for one in found
    )


def measure(scenario: AnyScenario, say: Say) -> Links:
    """Builds the network and streams through it.

    Raises:
        BenchError: no network can be built here.
        NetworkError: the network carries nothing.
    """
    say(f"{scenario.name}: {scenario.about}")
    topology = scenario.topology
    last = scenario.peers - 1
    pairs = [(host, (host + scenario.peers // 2) % scenario.peers) for host in range(scenario.peers)]
    with lab.started(topology) as built:
        round_trip_s = probe.round_trip_s(built, 0, last)
        one = probe.transfer(built, [(0, last)], seconds=_SECONDS)
        crowd = probe.transfer(built, pairs, seconds=_SECONDS)
    return Links(
        name=scenario.name,
        set_round_trip_s=2 * topology.one_way_s(0, last),
        round_trip_s=round_trip_s,
        one_share=one.bps / allowed_bps(topology, [(0, last)]),
        crowd_bps=crowd.bps,
        crowd_share=crowd.bps / allowed_bps(topology, pairs),
        link_cores=crowd.link_cpu_s / crowd.seconds,
        core_drops=one.traffic.core_drops + crowd.traffic.core_drops,
    )


def allowed_bps(topology: Topology, pairs: Sequence[tuple[int, int]]) -> float:
    """The highest total rate of flows between these pairs, where each host sends and receives one flow at most.

    With borders, all hosts have to be behind one.
    """
    total_bps = 0.0
    crossing_bps = [0.0] * len(topology.borders)
    for source, target in pairs:
        flow_bps = min(topology.hosts[source].rate_bps, topology.hosts[target].rate_bps)
        home, abroad = topology.border_index(source), topology.border_index(target)
        if home == abroad or home is None:
            total_bps += flow_bps
        else:
            crossing_bps[home] += flow_bps
    return total_bps + sum(
        min(flows_bps, border.rate_bps) for flows_bps, border in zip(crossing_bps, topology.borders, strict=True)
    )

"""The named scenarios that `tapestry bench wan` measures, and the time that an ideal engine would take in each.

A scenario is an emulated network (`topology.py`), in which a *border* is the link that a region's hosts share to the
others. It measures either all-reduces, or a newcomer's download of the model's state.

Ideal times ignore headers, latency and computation. In an all-reduce of N bytes among n peers, peer i owns a share w_i
of the vector. It sends the other shares to their owners, which is (1 - w_i) N bytes, and its own result to the n - 1
other peers, which is w_i (n - 1) N bytes. In total it sends N [1 + (n - 2) w_i] bytes, and it receives the same amount.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from benchmarks.wan.topology import Border, Host, Topology
from swarm.errors import UsageError

STATE_MB = 400
_MBIT = 1_000_000
_BITS_PER_BYTE = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class _Network:
    """A named network with one peer on each host."""

    name: str
    about: str
    topology: Topology
    """The network. The name of a region is also the jurisdiction of its peers."""

    @property
    def peers(self) -> int:
        return len(self.topology.hosts)


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario(_Network):
    """A scenario that measures all-reduces."""

    levels: Literal[1, 2] = 2
    """With 2, peers reduce within their regions first and then across borders. With 1, all peers reduce together."""
    min_contributors: int = 1
    """How many members a region's sum must include before it may cross a border."""
    max_mb: int | None = None
    """A cap on the vector's size, for scenarios that do not measure throughput."""

    def ideal_s(self, encoded_bytes: int) -> float:
        """Return the shortest data phase that the links allow."""
        if self.topology.borders:  # an all-reduce between regions, as if each were one peer
            rate_bps = min(border.rate_bps for border in self.topology.borders)
            return even_s(encoded_bytes=encoded_bytes, peers=len(self.topology.borders), rate_bps=rate_bps)
        rates_bps = [host.rate_bps for host in self.topology.hosts]
        return best_split_s(encoded_bytes=encoded_bytes, rates_bps=rates_bps)


@dataclass(frozen=True, slots=True, kw_only=True)
class StateScenario(_Network):
    """A scenario in which the last host is a newcomer that downloads the state from all others, its source peers."""

    liars: int = 0
    """How many source peers, starting with the first, serve only wrong pieces."""
    with_rounds: bool = False
    """Whether to measure the source peers' back-to-back rounds during the download, instead of the download itself."""
    mb: int = STATE_MB
    """The size of the state, in units of 10^6 bytes."""

    def ideal_s(self, state_bytes: int) -> float:
        """Return the shortest download that the links of the newcomer and the honest source peers allow."""
        *source_rates_bps, newcomer_bps = (host.rate_bps for host in self.topology.hosts)
        honest_bps = sum(source_rates_bps[self.liars :])
        return state_bytes * _BITS_PER_BYTE / min(newcomer_bps, honest_bps)


AnyScenario = Scenario | StateScenario


def even_s(*, encoded_bytes: int, peers: int, rate_bps: float) -> float:
    """Return the ideal time of an all-reduce with equal links and equal shares: 2 (n - 1) / n x N / rate."""
    return 2 * (peers - 1) / peers * encoded_bytes * _BITS_PER_BYTE / rate_bps


def best_split_s(*, encoded_bytes: int, rates_bps: Sequence[float]) -> float:
    """Return the ideal time of an all-reduce over links of rates b_i, with the best possible shares w_i.

    This is the minimum over w of max_i N [1 + (n - 2) w_i] / b_i. Two lower bounds hold for all shares: every peer
    sends at least N, and all peers together send 2 (n - 1) N. The larger bound t can be reached, because the shares
    w_i = (t b_i / N - 1) / (n - 2) are then all at least 0 and sum to at least 1.
    """
    peers = len(rates_bps)
    slowest_peer_bound = 1 / min(rates_bps)
    total_traffic_bound = 2 * (peers - 1) / sum(rates_bps)
    return max(slowest_peer_bound, total_traffic_bound) * encoded_bytes * _BITS_PER_BYTE


def _hosts(*rates_mbit: int, region: str = "DE") -> tuple[Host, ...]:
    return tuple(Host(rate_bps=rate * _MBIT, region=region) for rate in rates_mbit)


def _flat(name: str, rates_mbit: Sequence[int]) -> Scenario:
    """Return a scenario without borders, whose hosts have these rates and a round trip of 40 ms."""
    *others, last = map(str, rates_mbit)
    rates = last if set(others) == {last} else f"{', '.join(others)} and {last}"
    topology = Topology(hosts=_hosts(*rates_mbit), round_trip_s=0.04)
    return Scenario(name=name, about=f"{len(rates_mbit)} hosts, {rates} Mbit/s, 40 ms round trip", topology=topology)


_TWO_REGIONS = Topology(
    hosts=_hosts(200, 200, 200, region="DE") + _hosts(200, 200, 200, region="JP"),
    borders=(Border(region="DE", rate_bps=50 * _MBIT), Border(region="JP", rate_bps=50 * _MBIT)),
    round_trip_s=0.04,
)
_SOURCES_AND_NEWCOMER = Topology(hosts=_hosts(100, 100, 100, 300), round_trip_s=0.04)
ALL = (
    _flat("even-100", [100] * 4),
    _flat("even-50", [50] * 8),
    _flat("even-20", [20] * 4),
    _flat("unequal-60", [100, 100, 60, 60]),
    _flat("unequal-20", [100, 100, 100, 20]),
    Scenario(
        name="regions",
        about="2 regions of 3 hosts, 200 Mbit/s inside, one border of 50 Mbit/s and 40 ms; regions first",
        topology=_TWO_REGIONS,
        min_contributors=3,
    ),
    Scenario(name="regions-flat", about="the same links, every peer with every other", topology=_TWO_REGIONS, levels=1),
    Scenario(
        name="formation-100ms",
        about="8 hosts, 100 ms round trip, a small vector: how long a round takes to form",
        topology=Topology(hosts=_hosts(100, 100, 100, 100, 100, 100, 100, 100), round_trip_s=0.1),
        max_mb=1,
    ),
    StateScenario(
        name="state-3",
        about="a state of 400 MB from 3 donors of 100 Mbit/s to a newcomer of 300 Mbit/s, 40 ms round trip",
        topology=_SOURCES_AND_NEWCOMER,
    ),
    StateScenario(
        name="state-liar",
        about="the same, and every piece that one of the donors gives is wrong",
        topology=_SOURCES_AND_NEWCOMER,
        liars=1,
    ),
    StateScenario(
        name="state-rounds",
        about="the same links: rounds of the 3 donors without a newcomer, and while one downloads from them",
        topology=_SOURCES_AND_NEWCOMER,
        with_rounds=True,
    ),
)


def select_scenarios(names: Sequence[str]) -> tuple[AnyScenario, ...]:
    """Return the scenarios with these names in the given order, or all scenarios if there are no names.

    Raises:
        UsageError: A name is unknown.
    """
    if not names:
        return ALL
    by_name = {scenario.name: scenario for scenario in ALL}
    for name in names:
        if name not in by_name:
            raise UsageError(f"there is no scenario {name!r}; `--list` names them all")
    return tuple(by_name[name] for name in names)


def slower(scenario: AnyScenario, divisor: int) -> AnyScenario:
    """Return the scenario with every rate divided, for machines whose CPUs cannot keep up with the full rates."""
    if divisor == 1:
        return scenario
    about = f"{scenario.about}; every rate divided by {divisor}"
    return replace(scenario, about=about, topology=scenario.topology.slower(divisor))


def describe_scenarios(scenarios: Sequence[AnyScenario]) -> list[dict[str, object]]:
    """Return the name, description and topology of each scenario, for `--list`."""
    return [{"name": scenario.name, "about": scenario.about, "topology": scenario.topology} for scenario in scenarios]

"""The networks that `tapestry bench wan` measures, by name, and an ideal engine's time on each. Pure.

Ideal times leave out headers, latency and computing. In an all-reduce, peer `i` owns the share w_i of the vector. It
sends everybody else's shares once, (1 - w_i) N, and its own result to n - 1 others, w_i (n - 1) N: in all N [1 + (n -
2) w_i]. It receives as much.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from benchmarks.wan.topology import Border, Host, Topology
from swarm.errors import UsageError

STATE_MB = 400
_MBIT, _BITS = 1_000_000, 8


@dataclass(frozen=True, slots=True, kw_only=True)
class _Network:
    name: str
    about: str
    topology: Topology
    """Regions are named by a jurisdiction in them."""

    @property
    def peers(self) -> int:
        return len(self.topology.hosts)


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario(_Network):
    """All-reduces on a network."""

    levels: Literal[1, 2] = 2
    """2: regions first, then across borders; 1: every peer reduces with every other."""
    min_contributors: int = 1
    max_mb: int | None = None
    """Caps the vector where its size is not the point."""

    def ideal_s(self, encoded_bytes: int) -> float:
        """The least data phase these links allow."""
        if self.topology.borders:  # an all-reduce between regions, as if each were one peer
            rate_bps = min(border.rate_bps for border in self.topology.borders)
            return even_s(encoded_bytes=encoded_bytes, peers=len(self.topology.borders), rate_bps=rate_bps)
        rates_bps = [host.rate_bps for host in self.topology.hosts]
        return best_split_s(encoded_bytes=encoded_bytes, rates_bps=rates_bps)


@dataclass(frozen=True, slots=True, kw_only=True)
class StateScenario(_Network):
    """A download of the state. The last host is the newcomer, and all others are donors."""

    liars: int = 0
    """Donors, from the first one on, that give only wrong pieces."""
    with_rounds: bool = False
    """Measures rounds during a download, and not the download itself. The donors average without a pause."""
    mb: int = STATE_MB
    """Size of the state, in units of 10^6 bytes."""

    def ideal_s(self, state_bytes: int) -> float:
        """The least time that the honest donors' links and the newcomer's allow, were there no headers."""
        *donors, newcomer = (host.rate_bps for host in self.topology.hosts)
        return state_bytes * _BITS / min(newcomer, sum(donors[self.liars :]))


AnyScenario = Scenario | StateScenario


def even_s(*, encoded_bytes: int, peers: int, rate_bps: float) -> float:
    """Equal links, equal shares: 2 (n - 1) / n x N / rate."""
    return 2 * (peers - 1) / peers * encoded_bytes * _BITS / rate_bps


def best_split_s(*, encoded_bytes: int, rates_bps: Sequence[float]) -> float:
    """The least time over all ways to share ownership out: min over w of max_i N [1 + (n - 2) w_i] / b_i.

    Two bounds hold for every split: nobody sends less than N, and all together send 2 (n - 1) N. The larger one is
    reached: at that time t every w_i = (t b_i / N - 1) / (n - 2) is at least 0, and they sum to at least 1.
    """
    peers = len(rates_bps)
    slowest = 1 / min(rates_bps)
    all_together = 2 * (peers - 1) / sum(rates_bps)
    return max(slowest, all_together) * encoded_bytes * _BITS


def _hosts(*rates_mbit: int, region: str = "DE") -> tuple[Host, ...]:
    return tuple(Host(rate_bps=rate * _MBIT, region=region) for rate in rates_mbit)


def _flat(name: str, rates_mbit: Sequence[int]) -> Scenario:
    *others, last = map(str, rates_mbit)
    rates = last if set(others) == {last} else f"{', '.join(others)} and {last}"
    topology = Topology(hosts=_hosts(*rates_mbit), round_trip_s=0.04)
    return Scenario(name=name, about=f"{len(rates_mbit)} hosts, {rates} Mbit/s, 40 ms round trip", topology=topology)


_TWO_REGIONS = Topology(
    hosts=_hosts(200, 200, 200, region="DE") + _hosts(200, 200, 200, region="JP"),
    borders=(Border(region="DE", rate_bps=50 * _MBIT), Border(region="JP", rate_bps=50 * _MBIT)),
    round_trip_s=0.04,
)
_DONORS_AND_NEWCOMER = Topology(hosts=_hosts(100, 100, 100, 300), round_trip_s=0.04)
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
        topology=_DONORS_AND_NEWCOMER,
    ),
    StateScenario(
        name="state-liar",
        about="the same, and every piece that one of the donors gives is wrong",
        topology=_DONORS_AND_NEWCOMER,
        liars=1,
    ),
    StateScenario(
        name="state-rounds",
        about="the same links: rounds of the 3 donors without a newcomer, and while one downloads from them",
        topology=_DONORS_AND_NEWCOMER,
        with_rounds=True,
    ),
)


def select_scenarios(names: Sequence[str]) -> tuple[AnyScenario, ...]:
    """The scenarios of these names in their order, or all.

    Raises:
        UsageError: no scenario has that name.
    """
    known = {scenario.name: scenario for scenario in ALL}
    unknown = [name for name in names if name not in known]
    if unknown:
        raise UsageError(f"there is no scenario {unknown[0]!r}; `--list` names them all")
    return tuple(known[name] for name in names) if names else ALL


def slower(scenario: AnyScenario, divisor: int) -> AnyScenario:
    """The scenario with every rate divided, for machines whose processors its own rates would fill."""
    if divisor == 1:
        return scenario
    about = f"{scenario.about}; every rate divided by {divisor}"
    return replace(scenario, about=about, topology=scenario.topology.slower(divisor))


def describe_scenarios(scenarios: Sequence[AnyScenario]) -> list[dict[str, object]]:
    """The names and descriptions, with the links."""
    return [{"name": one.name, "about": one.about, "topology": one.topology} for one in scenarios]

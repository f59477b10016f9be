"""Describes a wide-area network as data: its hosts, their regions, the borders of regions, and the delays.

    host 0 --rate--\\                                      /--rate-- host 2
    host 1 --rate--- router DE --border-- core --border--- router JP --rate-- host 3
                                           |
                                   every packet waits here for the one-way delay

The *core* is the central router, and a *border* is a region's link to it. A region with a border has its own router.
Its hosts reach each other through that router without delay, and share the border link to everyone else. Hosts in a
region without a border are attached directly to the core, so their packets to each other are delayed too. `lab.py`
builds the network that a topology describes.
"""

from ipaddress import IPv4Address, IPv4Network

import msgspec

MAX_HOSTS = 200
HOST_NETWORK = IPv4Network("10.77.0.0/16")
"""Host `i` has the subnet 10.77.i.0/24, so the third byte of an address identifies the host."""

NAT_NETWORK = IPv4Network("192.168.77.0/24")
"""The private network behind every NAT router."""

SUPER_PACKET_BYTES = 66_000
"""The size of the largest packet that the kernel passes on before segmenting it: 64 KB plus an Ethernet header."""


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """An emulated machine and its link to the network."""

    rate_bps: int
    """The link's rate in each direction, unless `down_bps` is set."""
    down_bps: int = 0
    """The rate towards the host. 0 means `rate_bps`."""
    region: str = "DE"
    nat: bool = False
    """Whether the host is behind its own NAT router, so that it can dial but cannot be dialled."""
    silent: bool = False
    """Whether that router silently drops incoming connections, as most home routers do, instead of refusing them."""


class Border(msgspec.Struct, frozen=True, kw_only=True):
    """The link to the rest of the world that all hosts of a region share."""

    region: str
    rate_bps: int
    """The link's rate in each direction."""


class Distance(msgspec.Struct, frozen=True, kw_only=True):
    """A round trip between two regions that overrides the topology's. Name a region twice to set the one inside it."""

    regions: tuple[str, str]
    round_trip_s: float


class Topology(msgspec.Struct, frozen=True, kw_only=True):
    """A complete description of a network for the lab to build."""

    hosts: tuple[Host, ...]
    borders: tuple[Border, ...] = ()
    round_trip_s: float = 0.0
    distances: tuple[Distance, ...] = ()
    loss: float = 0.0
    """The probability that the core drops a packet. Above zero, the core handles no super packets."""
    seed: int = 0
    """The seed that decides which packets are dropped."""
    queue_s: float = 0.2
    """How long a full queue in front of a link takes to drain."""
    burst_bytes: int = SUPER_PACKET_BYTES
    """The bytes that an idle link passes at once. With less than a super packet, links spend CPU time on segmenting."""

    def __post_init__(self) -> None:
        if not 1 <= len(self.hosts) <= MAX_HOSTS:
            raise ValueError(f"a lab has 1 to {MAX_HOSTS} hosts, not {len(self.hosts)}")
        if any(rate <= 0 for rate in self.rates_bps):
            raise ValueError("every rate must be above zero")
        if not 0 <= self.loss < 1:
            raise ValueError(f"loss is a probability below 1, not {self.loss}")

        host_regions = {host.region for host in self.hosts}
        border_regions = {border.region for border in self.borders}
        distance_regions = {region for distance in self.distances for region in distance.regions}
        empty_regions = (border_regions | distance_regions) - host_regions
        if empty_regions:
            raise ValueError(f"no host is in region {', '.join(sorted(empty_regions))}")
        if len(border_regions) < len(self.borders):
            raise ValueError("a region has one border at most")

    def slower(self, divisor: int) -> Topology:
        """Return the same network with every rate divided. Delays and the draining times of queues do not change."""
        hosts = tuple(
            msgspec.structs.replace(host, rate_bps=host.rate_bps // divisor, down_bps=host.down_bps // divisor)
            for host in self.hosts
        )
        borders = tuple(msgspec.structs.replace(border, rate_bps=border.rate_bps // divisor) for border in self.borders)
        return msgspec.structs.replace(self, hosts=hosts, borders=borders)

    @property
    def rates_bps(self) -> tuple[int, ...]:
        """The rates of all hosts, followed by those of all borders."""
        return tuple(link.rate_bps for link in (*self.hosts, *self.borders))

    def one_way_s(self, source: int, target: int) -> float:
        """Return how long the core delays a packet from host `source` to host `target`."""
        pair = {self.hosts[source].region, self.hosts[target].region}
        for distance in self.distances:
            if set(distance.regions) == pair:
                return distance.round_trip_s / 2
        return self.round_trip_s / 2

    def longest_round_trip_s(self) -> float:
        """Return the longest round trip that the topology sets."""
        return max((self.round_trip_s, *(distance.round_trip_s for distance in self.distances)))

    def border_index(self, host: int) -> int | None:
        """Return the index of the border that a host is behind, or None if it is attached directly to the core."""
        region = self.hosts[host].region
        for index, border in enumerate(self.borders):
            if border.region == region:
                return index
        return None


def host_network(host: int) -> IPv4Network:
    """Return the subnet of the link between a host and its router."""
    return IPv4Network((HOST_NETWORK[host * 256], 24))


def host_outer(host: int) -> IPv4Address:
    """Return the address under which others see a host: its own, or that of its NAT router."""
    return host_network(host)[2]


def host_inner(host: int, *, nat: bool) -> IPv4Address:
    """Return the address of a host's own interface."""
    return NAT_NETWORK[2] if nat else host_outer(host)

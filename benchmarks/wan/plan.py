"""Turns a topology into the commands that build it: the tool, its network namespace and its lines. Pure.

Names of interfaces: `eth0` on a host, `h<i>` and `b<k>` on routers towards host i and region k's router, `border` on a
region's router towards the core, `wan` and `lan` on a host's masquerading router, `tun0` on the core (made by the link
process before these commands run).

Rates: a tbf on both ends of a link, each shaping the packets that leave through it. By default its bucket holds one
64 KB super packet, the largest unit that offloading hands to a link, so that none is cut up or refused. Its queue
drains in `queue_s` or in the longest round trip, whichever is more: with a shorter one a single TCP stream cannot keep
its link busy, a much longer one would hide congestion behind delay (bufferbloat).

Delay: in the core, policy routing sends all packets from a host or a region to `tun0`. The link process writes them
back. They then come in from `tun0`, and take the main table to their target.
"""

from collections.abc import Callable, Iterator
from ipaddress import IPv4Network
from typing import Literal

import msgspec

from benchmarks.wan.topology import NAT_NETWORK, Topology, host_network

CORE = "core"
TUN = "tun0"
_TUN_TABLE = 100
_TUN_QUEUE_PACKETS = 10_000
"""Packets that may wait while the link process has no CPU. A full queue loses packets, which are counted."""
_NAT_RULES = 'table ip nat { chain out { type nat hook postrouting priority srcnat; oifname "wan" masquerade; }; }'
_SILENCE = 'table ip filter { chain in { type filter hook input priority filter; iifname "wan" ct state new drop; }; }'
_SETTINGS = (
    "net/ipv4/ip_forward=1",
    "net/ipv4/conf/all/rp_filter=0",
    "net/ipv4/conf/default/rp_filter=0",
    "net/ipv4/conf/all/send_redirects=0",
    "net/ipv4/conf/default/send_redirects=0",
    "net/ipv6/conf/all/disable_ipv6=1",
    "net/ipv6/conf/default/disable_ipv6=1",
)
"""A new namespace routes, speaks IPv4 only, and takes packets from any source."""


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """Lines for one tool, run inside one namespace. `sysctl` lines are `path=value` under /proc/sys."""

    namespace: str
    tool: Literal["sysctl", "ip", "tc", "nft"]
    lines: tuple[str, ...]


def host_name(host: int) -> str:
    """Name of the host's namespace."""
    return f"host{host}"


def router_name(border: int) -> str:
    """Name of the namespace of a region's router."""
    return f"router{border}"


def router_of(topology: Topology, host: int) -> str:
    """Name of the namespace that the host's link leads to."""
    border = topology.border_index(host)
    return CORE if border is None else router_name(border)


def host_link(host: int) -> str:
    """The interface towards the host, on its router."""
    return f"h{host}"


def border_link(border: int) -> str:
    """The interface towards a region, on the core."""
    return f"b{border}"


def namespaces(topology: Topology) -> tuple[str, ...]:
    """Every namespace the lab needs, the core first."""
    hosts = tuple(host_name(index) for index in range(len(topology.hosts)))
    nats = tuple(nat_name(index) for index, host in enumerate(topology.hosts) if host.nat)
    routers = tuple(router_name(index) for index in range(len(topology.borders)))
    return (CORE, *routers, *nats, *hosts)


def tools(topology: Topology) -> tuple[str, ...]:
    """The programs that must be installed."""
    return ("ip", "tc", "nft") if any(host.nat for host in topology.hosts) else ("ip", "tc")


def steps(topology: Topology, path_of: Callable[[str], str]) -> tuple[Step, ...]:
    """Everything to run, in order. `path_of` gives the file that stands for a namespace."""
    hosts, tun_up = range(len(topology.hosts)), f"link set {TUN} txqueuelen {_TUN_QUEUE_PACKETS} mtu 1500 up"
    return (
        *(Step(namespace=name, tool="sysctl", lines=_SETTINGS) for name in namespaces(topology)),
        _ip(CORE, "link set lo up", tun_up, f"route add default dev {TUN} table {_TUN_TABLE}"),
        *(step for index in range(len(topology.borders)) for step in _border(topology, index, path_of)),
        *(step for index in hosts for step in _host(topology, index, path_of)),
    )


def _ip(namespace: str, *lines: str) -> Step:
    return Step(namespace=namespace, tool="ip", lines=lines)


def _border(topology: Topology, index: int, path_of: Callable[[str], str]) -> Iterator[Step]:
    router, link, rate_bps = router_name(index), border_link(index), topology.borders[index].rate_bps
    yield from _link(CORE, link, router, "border", IPv4Network(f"10.78.{index}.0/30"), path_of)
    yield _delayed(link)
    yield _shape(topology, CORE, link, rate_bps)
    yield _shape(topology, router, "border", rate_bps)


def _host(topology: Topology, index: int, path_of: Callable[[str], str]) -> Iterator[Step]:
    host, border = topology.hosts[index], topology.border_index(index)
    router = router_of(topology, index)
    # Where the link with the host's rate ends: at the host, or at the router it hides behind.
    edge, device = (nat_name(index), "wan") if host.nat else (host_name(index), "eth0")
    yield from _link(router, host_link(index), edge, device, host_network(index), path_of)
    if border is None:
        yield _delayed(host_link(index))
    else:
        yield _ip(CORE, f"route add {host_network(index)} via 10.78.{border}.2")
    yield _shape(topology, router, host_link(index), host.down_bps or host.rate_bps)
    yield _shape(topology, edge, device, host.rate_bps)
    if host.nat:
        yield from _link(edge, "lan", host_name(index), "eth0", NAT_NETWORK, path_of)
        yield Step(namespace=edge, tool="nft", lines=(_NAT_RULES, _SILENCE) if host.silent else (_NAT_RULES,))


def _link(
    near: str, near_device: str, far: str, far_device: str, network: IPv4Network, path_of: Callable[[str], str]
) -> Iterator[Step]:
    """Joins two namespaces. The near one gets the network's first address, and is the far one's gateway."""
    yield _ip(
        near,
        f"link add {near_device} type veth peer name {far_device} netns {path_of(far)}",
        f"address add {network[1]}/{network.prefixlen} dev {near_device}",
        f"link set {near_device} up",
    )
    address = f"address add {network[2]}/{network.prefixlen} dev {far_device}"
    yield _ip(far, "link set lo up", address, f"link set {far_device} up", f"route add default via {network[1]}")


def _delayed(device: str) -> Step:
    return _ip(CORE, f"rule add iif {device} lookup {_TUN_TABLE}")


def _shape(topology: Topology, namespace: str, device: str, rate_bps: int) -> Step:
    queue_s = max(topology.queue_s, topology.longest_round_trip_s())
    limit_bytes = topology.burst_bytes + round(rate_bps / 8 * queue_s)
    line = f"qdisc add dev {device} root tbf rate {rate_bps}bit burst {topology.burst_bytes} limit {limit_bytes}"
    return Step(namespace=namespace, tool="tc", lines=(line,))


def nat_name(host: int) -> str:
    return f"nat{host}"

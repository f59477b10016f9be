"""Turns a topology into the `sysctl`, `ip`, `tc` and `nft` commands that build it. `link_process.py` runs them.

Every host and router is a Linux network namespace. One router, the *core*, connects everything. A region's hosts reach
it through the region's own router, whose link to the core is the region's *border*. A parameter called `border` is that
link's index, and so the region's. The interfaces have these names:

    eth0       on a host
    h<i>       on a router, towards host i
    b<k>       on the core, towards the router of region k
    border     on a region's router, towards the core
    wan, lan   on a host's NAT router
    tun0       on the core; the link process creates it before these commands run

To limit a link's rate, each end has a token bucket filter (tbf) that shapes the packets leaving through it. By default
the bucket holds one super packet of 64 KB, the largest unit that offloading hands to a link, so that none is segmented
or refused. The queue drains in `queue_s` or in the longest round trip, whichever is longer. With a shorter queue a
single TCP stream cannot keep its link busy, and a much longer one would hide congestion behind delay (bufferbloat).

To delay packets, policy routing in the core sends everything from a host or a region to `tun0`, and the link process
writes it back later. The packets then arrive from `tun0`, and the main routing table takes them to their target.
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
_DROP_INCOMING_RULES = (
    'table ip filter { chain in { type filter hook input priority filter; iifname "wan" ct state new drop; }; }'
)
_SYSCTL_SETTINGS = (
    "net/ipv4/ip_forward=1",
    "net/ipv4/conf/all/rp_filter=0",
    "net/ipv4/conf/default/rp_filter=0",
    "net/ipv4/conf/all/send_redirects=0",
    "net/ipv4/conf/default/send_redirects=0",
    "net/ipv6/conf/all/disable_ipv6=1",
    "net/ipv6/conf/default/disable_ipv6=1",
)
"""Every namespace forwards packets, uses only IPv4, and accepts packets from any source."""


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """Commands for one tool, to run in one namespace. Lines for `sysctl` are `path=value` under /proc/sys."""

    namespace: str
    tool: Literal["sysctl", "ip", "tc", "nft"]
    lines: tuple[str, ...]


def host_name(host: int) -> str:
    """Return the name of a host's namespace."""
    return f"host{host}"


def nat_name(host: int) -> str:
    """Return the name of the namespace of a host's NAT router."""
    return f"nat{host}"


def router_name(border: int) -> str:
    """Return the name of the namespace of a region's router."""
    return f"router{border}"


def router_of(topology: Topology, host: int) -> str:
    """Return the name of the namespace that a host's link leads to: its region's router, or the core."""
    border = topology.border_index(host)
    return CORE if border is None else router_name(border)


def host_link(host: int) -> str:
    """Return the name of the router's interface towards a host."""
    return f"h{host}"


def border_link(border: int) -> str:
    """Return the name of the core's interface towards a region."""
    return f"b{border}"


def namespaces(topology: Topology) -> tuple[str, ...]:
    """Return the names of all namespaces that a topology needs, starting with the core."""
    hosts = tuple(host_name(index) for index in range(len(topology.hosts)))
    nats = tuple(nat_name(index) for index, host in enumerate(topology.hosts) if host.nat)
    routers = tuple(router_name(index) for index in range(len(topology.borders)))
    return (CORE, *routers, *nats, *hosts)


def tools(topology: Topology) -> tuple[str, ...]:
    """Return the programs that must be installed to build a topology."""
    if any(host.nat for host in topology.hosts):
        return ("ip", "tc", "nft")
    return ("ip", "tc")


def steps(topology: Topology, path_of: Callable[[str], str]) -> tuple[Step, ...]:
    """Return all steps that build a topology, in order. `path_of` maps the name of a namespace to its file."""
    all_steps = [Step(namespace=name, tool="sysctl", lines=_SYSCTL_SETTINGS) for name in namespaces(topology)]
    all_steps.append(
        _ip_step(
            CORE,
            "link set lo up",
            f"link set {TUN} txqueuelen {_TUN_QUEUE_PACKETS} mtu 1500 up",
            f"route add default dev {TUN} table {_TUN_TABLE}",
        )
    )
    for index in range(len(topology.borders)):
        all_steps.extend(_border_steps(topology, index, path_of))
    for index in range(len(topology.hosts)):
        all_steps.extend(_host_steps(topology, index, path_of))
    return tuple(all_steps)


def _ip_step(namespace: str, *lines: str) -> Step:
    return Step(namespace=namespace, tool="ip", lines=lines)


def _border_steps(topology: Topology, index: int, path_of: Callable[[str], str]) -> Iterator[Step]:
    """Yield the steps that connect a region's router to the core."""
    router = router_name(index)
    link = border_link(index)
    rate_bps = topology.borders[index].rate_bps

    yield from _link_steps(CORE, link, router, "border", IPv4Network(f"10.78.{index}.0/30"), path_of)
    yield _delay_step(link)
    yield _rate_limit_step(topology, CORE, link, rate_bps)
    yield _rate_limit_step(topology, router, "border", rate_bps)


def _host_steps(topology: Topology, index: int, path_of: Callable[[str], str]) -> Iterator[Step]:
    """Yield the steps that connect a host to its region's router or to the core."""
    host = topology.hosts[index]
    border = topology.border_index(index)
    router = router_of(topology, index)
    # The rate-limited link ends at the host, or at the NAT router in front of it.
    edge = nat_name(index) if host.nat else host_name(index)
    edge_device = "wan" if host.nat else "eth0"

    yield from _link_steps(router, host_link(index), edge, edge_device, host_network(index), path_of)
    if border is None:
        yield _delay_step(host_link(index))
    else:
        # The region's router has the second address of its border's network (see `_border_steps`).
        yield _ip_step(CORE, f"route add {host_network(index)} via 10.78.{border}.2")
    yield _rate_limit_step(topology, router, host_link(index), host.down_bps or host.rate_bps)
    yield _rate_limit_step(topology, edge, edge_device, host.rate_bps)

    if host.nat:
        yield from _link_steps(edge, "lan", host_name(index), "eth0", NAT_NETWORK, path_of)
        # A silent router drops incoming connections, while another one refuses them.
        rules = (_NAT_RULES, _DROP_INCOMING_RULES) if host.silent else (_NAT_RULES,)
        yield Step(namespace=edge, tool="nft", lines=rules)


def _link_steps(
    near: str, near_device: str, far: str, far_device: str, network: IPv4Network, path_of: Callable[[str], str]
) -> Iterator[Step]:
    """Yield the steps that join two namespaces with a veth pair.

    The near namespace gets the network's first address and becomes the default gateway of the far one.
    """
    yield _ip_step(
        near,
        f"link add {near_device} type veth peer name {far_device} netns {path_of(far)}",
        f"address add {network[1]}/{network.prefixlen} dev {near_device}",
        f"link set {near_device} up",
    )
    yield _ip_step(
        far,
        "link set lo up",
        f"address add {network[2]}/{network.prefixlen} dev {far_device}",
        f"link set {far_device} up",
        f"route add default via {network[1]}",
    )


def _delay_step(device: str) -> Step:
    """Return the step that sends all packets arriving on one of the core's interfaces to the link process."""
    return _ip_step(CORE, f"rule add iif {device} lookup {_TUN_TABLE}")


def _rate_limit_step(topology: Topology, namespace: str, device: str, rate_bps: int) -> Step:
    """Return the step that limits the rate at which packets leave through an interface."""
    queue_s = max(topology.queue_s, topology.longest_round_trip_s())
    limit_bytes = topology.burst_bytes + round(rate_bps / 8 * queue_s)
    line = f"qdisc add dev {device} root tbf rate {rate_bps}bit burst {topology.burst_bytes} limit {limit_bytes}"
    return Step(namespace=namespace, tool="tc", lines=(line,))

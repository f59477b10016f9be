"""The `ip`, `tc` and `nft` commands with which `tapestry bench wan` builds a network. Nothing is run here.

Each host has a network namespace. The *core* routes between them, through a process on `tun0` that delays packets. A
region with a *border* has a router of its own, whose link to the core all its hosts share.
"""

from benchmarks.wan import plan
from benchmarks.wan.topology import Border, Host, Topology

MBIT = 1_000_000
BURST_BYTES = 66_000
"""A queue has space for the largest packet that the kernel passes on in one piece."""


def commands(topology: Topology, namespace: str, tool: str) -> list[str]:
    """Return the commands for one tool in one namespace, in order."""
    lines = []
    for step in plan.steps(topology, lambda name: f"/ns/{name}"):
        if (step.namespace, step.tool) == (namespace, tool):
            lines += step.lines
    return lines


def limited_devices(topology: Topology, namespace: str) -> list[str]:
    """Return the devices in a namespace whose rate is limited by `qdisc add dev DEVICE ...`."""
    return [line.split()[3] for line in commands(topology, namespace, "tc")]


def limit_command(device: str, *, mbit: int, queue_s: float = 0.2) -> str:
    queue_bytes = BURST_BYTES + round(queue_s * mbit * MBIT / 8)
    return f"qdisc add dev {device} root tbf rate {mbit * MBIT}bit burst {BURST_BYTES} limit {queue_bytes}"


def test_both_ends_of_a_link_are_limited_and_queue_200_ms() -> None:
    topology = Topology(hosts=(Host(rate_bps=100 * MBIT), Host(rate_bps=20 * MBIT)), round_trip_s=0.04)

    assert commands(topology, "host0", "tc") == [limit_command("eth0", mbit=100)]
    assert commands(topology, "host1", "tc") == [limit_command("eth0", mbit=20)]
    assert commands(topology, "core", "tc") == [limit_command("h0", mbit=100), limit_command("h1", mbit=20)]


def test_queues_grow_with_the_longest_round_trip() -> None:
    topology = Topology(hosts=(Host(rate_bps=8 * MBIT),), round_trip_s=0.3)

    assert commands(topology, "host0", "tc") == [limit_command("eth0", mbit=8, queue_s=0.3)]


def test_traffic_from_hosts_and_regions_is_routed_through_the_link_process() -> None:
    hosts = (Host(rate_bps=1), Host(rate_bps=1, region="JP"))
    topology = Topology(hosts=hosts, borders=(Border(region="JP", rate_bps=1),))

    core = commands(topology, "core", "ip")

    assert "route add default dev tun0 table 100" in core
    rules = [line for line in core if line.startswith("rule")]
    assert rules == ["rule add iif b0 lookup 100", "rule add iif h0 lookup 100"]
    # Host 1 is attached to its region's router, and not to the core.
    assert "route add 10.77.1.0/24 via 10.78.0.2" in core
    assert not any("h1" in line for line in core)
    assert "link add h1 type veth peer name eth0 netns /ns/host1" in commands(topology, "router0", "ip")


def test_a_border_is_limited_once_each_way_for_all_its_hosts() -> None:
    topology = Topology(hosts=(Host(rate_bps=200 * MBIT),) * 3, borders=(Border(region="DE", rate_bps=50 * MBIT),))

    assert limited_devices(topology, "core") == ["b0"]
    assert limited_devices(topology, "router0") == ["border", "h0", "h1", "h2"]


def test_host_behind_nat_gets_a_masquerading_router_with_a_limited_outer_link() -> None:
    topology = Topology(hosts=(Host(rate_bps=5 * MBIT, nat=True),))

    assert plan.namespaces(topology) == ("core", "nat0", "host0")
    assert plan.tools(topology) == ("ip", "tc", "nft")
    assert "masquerade" in commands(topology, "nat0", "nft")[0]
    assert limited_devices(topology, "nat0") == ["wan"]
    assert limited_devices(topology, "host0") == []
    assert "address add 192.168.77.2/24 dev eth0" in commands(topology, "host0", "ip")


def test_without_nat_nftables_is_not_needed() -> None:
    assert plan.tools(Topology(hosts=(Host(rate_bps=1),))) == ("ip", "tc")


def test_interface_names_have_at_most_the_kernels_15_characters() -> None:
    topology = Topology(hosts=(Host(rate_bps=1, nat=True),) * 200, borders=(Border(region="DE", rate_bps=1),))

    for step in plan.steps(topology, lambda name: name):
        for line in step.lines:
            if line.startswith("link add "):
                fields = line.split()  # link add NAME type veth peer name OTHER_NAME ...
                assert len(fields[2]) <= 15, line
                assert len(fields[7]) <= 15, line

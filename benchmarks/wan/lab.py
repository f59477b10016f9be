"""Starts and stops the WAN lab, an emulated network of Linux namespaces, and reads its traffic counters.

A child process, the *link process* (`link_process.py`), builds the network and delays its packets. The network
disappears with that process. It has *hosts*, a central router called the *core*, and possibly regions, each of which
reaches the core over one shared link, its *border* (see `topology.py`).

The lab needs Linux, iproute2, /dev/net/tun, and nftables if a host is behind NAT. It also needs the right to create
network namespaces, which root and the root of a user namespace have (`privilege.py`). If one of these is missing, the
error names it in one line.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from benchmarks.harness import BenchError
from benchmarks.wan import link_process, machine_load, namespace, plan
from benchmarks.wan.topology import Topology, host_inner
from benchmarks.workers import control, process_group
from benchmarks.workers.interface import Plan
from swarm.clock import process_s

# Columns of /proc/net/dev, counted from the one after the interface's name.
_RECEIVED_BYTES = 0
_RECEIVE_DROPS = 3
_SENT_BYTES = 8
_SEND_DROPS = 11

_PACKAGES = {"ip": "iproute2", "tc": "iproute2", "nft": "nftables"}
TOOL_FOLDERS = ("/usr/sbin", "/sbin")
"""Folders that hold the network tools, but are not on every user's PATH."""


@dataclass(frozen=True, slots=True)
class Traffic:
    """The bytes that a host or a region has sent and received over its link.

    An interface counts a super packet (up to 64 KB that the kernel has not yet segmented) with a single header. A real
    wire would carry about 3.7 % more, because it has 54 bytes of Ethernet, IP and TCP headers for every 1,448 bytes of
    payload. The lab's rate limits do count every header.
    """

    out_bytes: int
    in_bytes: int

    def since(self, before: Traffic) -> Traffic:
        """Return the traffic since an earlier reading."""
        return Traffic(self.out_bytes - before.out_bytes, self.in_bytes - before.in_bytes)


@dataclass(frozen=True, slots=True)
class Counters:
    """The counters of every link in the lab at one instant."""

    hosts: tuple[Traffic, ...]
    borders: tuple[Traffic, ...]
    core_drops: int
    """Packets lost because the link process did not keep up. If there are any, the machine was too slow for the lab."""

    def since(self, before: Counters) -> Counters:
        """Return how much each counter has grown since an earlier reading."""
        return Counters(
            tuple(now.since(then) for now, then in zip(self.hosts, before.hosts, strict=True)),
            tuple(now.since(then) for now, then in zip(self.borders, before.borders, strict=True)),
            self.core_drops - before.core_drops,
        )


def traffic_from_router(net_dev: str, interface: str) -> Traffic:
    """Return the traffic of a host or region, as counted at the router's end of its link.

    Args:
        net_dev: The text of /proc/net/dev in the router's namespace.
        interface: The router's interface towards the host or region.
    """
    columns = _parse_columns(net_dev, interface)
    # The directions are swapped, because the router receives what the other end sends.
    return Traffic(out_bytes=columns[_RECEIVED_BYTES], in_bytes=columns[_SENT_BYTES])


def drops(net_dev: str, interface: str) -> int:
    """Return the number of packets that an interface has dropped because its queue was full."""
    columns = _parse_columns(net_dev, interface)
    return columns[_RECEIVE_DROPS] + columns[_SEND_DROPS]


def _parse_columns(net_dev: str, interface: str) -> list[int]:
    """Return the numbers in an interface's line of /proc/net/dev."""
    for line in net_dev.splitlines():
        name, colon, numbers = line.partition(":")
        if colon and name.strip() == interface:
            return [int(number) for number in numbers.split()]
    raise KeyError(interface)


class Lab:
    """A handle on a running network. It gives each namespace as a path that `namespace.enter_path` accepts."""

    def __init__(self, topology: Topology, process: subprocess.Popen[bytes], descriptors: dict[str, int]) -> None:
        self.topology = topology
        self._process = process
        self._descriptors = descriptors

    def namespace_of(self, host: int) -> Path:
        """Return the namespace in which a host's processes run."""
        return self._path(plan.host_name(host))

    def nat_of(self, host: int) -> Path:
        """Return the namespace of the NAT router in front of a host."""
        return self._path(plan.nat_name(host))

    def check(self) -> None:
        """Raise BenchError if the link process has ended, because the network then carries no packets."""
        code = self._process.poll()
        if code is not None:
            raise BenchError(f"the lab's link process ended (exit code {code})")

    def cpu_s(self) -> float:
        """Return the CPU seconds that the link process has used, which is the cost of emulating the delay."""
        return process_group.cpu_s([self._process.pid])

    def counters(self) -> Counters:
        """Read how many bytes every link has carried so far."""
        hosts = range(len(self.topology.hosts))
        borders = range(len(self.topology.borders))
        routers = (plan.CORE, *map(plan.router_name, borders))
        net_dev = {name: namespace.read_inside(self._path(name), "dev") for name in routers}

        host_traffic: list[Traffic] = []
        for host in hosts:
            router = plan.router_of(self.topology, host)
            host_traffic.append(traffic_from_router(net_dev[router], plan.host_link(host)))
        border_traffic = [traffic_from_router(net_dev[plan.CORE], plan.border_link(border)) for border in borders]
        return Counters(tuple(host_traffic), tuple(border_traffic), drops(net_dev[plan.CORE], plan.TUN))

    def _path(self, name: str) -> Path:
        return Path(f"/proc/{self._process.pid}/fd/{self._descriptors[name]}")


class Meter:
    """Measures the lab's traffic and the machine's load from the moment it is created."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._initial_counters = lab.counters()
        self._initial_link_cpu_s = lab.cpu_s()
        self._readings: list[machine_load.Reading] = []
        self.began_s = process_s()

    def watch(self) -> None:
        """Check that the lab still runs, and sample the machine's load. Call this while waiting for workers."""
        self._lab.check()
        self._readings.append(machine_load.read(process_s()))

    def carried(self) -> Counters:
        """Return what the links have carried since the start."""
        return self._lab.counters().since(self._initial_counters)

    def link_cpu_s(self) -> float:
        """Return the CPU seconds that the link process has used since the start."""
        return self._lab.cpu_s() - self._initial_link_cpu_s

    def busy_share(self, from_s: float, to_s: float) -> float:
        """Return the share of the machine's CPUs that was in use between two times, in seconds after the start."""
        return machine_load.busy_share(self._readings, begin_s=self.began_s + from_s, end_s=self.began_s + to_s)


@contextmanager
def start_lab(topology: Topology) -> Generator[Lab]:
    """Build a network that lasts until the block ends or this process dies.

    Raises:
        BenchError: A tool or a permission is missing.
    """
    path = os.pathsep.join((os.environ.get("PATH", ""), *TOOL_FOLDERS))
    for tool in plan.tools(topology):
        if shutil.which(tool, path=path) is None:
            raise BenchError(f"`{tool}` is not installed: it comes with the package {_PACKAGES[tool]}")

    process = subprocess.Popen(
        [sys.executable, "-P", "-m", link_process.__name__],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PATH": path},
        start_new_session=True,  # Ctrl+C goes to the parent, and this process ends with it
    )
    assert process.stdin is not None and process.stdout is not None
    try:
        process.stdin.write(msgspec.json.encode(topology) + b"\n")
        process.stdin.flush()
        line = process.stdout.readline()
        if not line:
            raise BenchError("the lab's link process ended before the network was ready")
        # The answer is either a descriptor for each namespace or an error message.
        answer = msgspec.json.decode(line, type=dict[str, int] | str)
        if isinstance(answer, str):
            raise BenchError(f"no network can be built here: {answer}")
        yield Lab(topology, process, answer)
    finally:
        with control.defer_ctrl_c():
            process.kill()
            process.wait()
            process.stdin.close()
            process.stdout.close()


@contextmanager
def start_lab_with_workers(topology: Topology, worker_plan: Plan) -> Generator[tuple[Lab, control.Workers]]:
    """Build a network and start a worker on each host. Each of the plan's sites listens on its host's address."""
    with start_lab(topology) as lab:
        sites = tuple(
            replace(site, listen=str(host_inner(index, nat=host.nat)), namespace=lab.namespace_of(index))
            for index, (site, host) in enumerate(zip(worker_plan.sites, topology.hosts, strict=True))
        )
        with control.start_workers(replace(worker_plan, sites=sites), lab.check) as workers:
            yield lab, workers

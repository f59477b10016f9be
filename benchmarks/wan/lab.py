"""Starts a lab from a topology, and ends it in any case. `link_process.py` does the work.

Needs Linux, iproute2, nftables where a host is behind NAT, /dev/net/tun, and the right to make network namespaces:
root, or root of a user namespace (`privilege.py`). An error names a missing one in one line.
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

_RECEIVED, _RECEIVE_DROPPED, _SENT, _SEND_DROPPED = 0, 3, 8, 11
_PACKAGES = {"ip": "iproute2", "tc": "iproute2", "nft": "nftables"}
TOOL_FOLDERS = ("/usr/sbin", "/sbin")
"""Folders that are not on everybody's PATH."""


@dataclass(frozen=True, slots=True)
class Traffic:
    """One link, seen from its edge: a host, or a region.

    An interface counts a super packet once, with one header: packets on a real wire would carry about 3.7 % more (54
    bytes of Ethernet, IP and TCP for 1,448 of content). The rates of the lab count every header.
    """

    out_bytes: int
    in_bytes: int

    def since(self, before: "Traffic") -> "Traffic":
        return Traffic(self.out_bytes - before.out_bytes, self.in_bytes - before.in_bytes)


@dataclass(frozen=True, slots=True)
class Counters:
    """The whole lab at one instant."""

    hosts: tuple[Traffic, ...]
    borders: tuple[Traffic, ...]
    core_drops: int
    """Packets lost because the link process did not keep up: above zero, the machine was too slow for the lab."""

    def since(self, before: "Counters") -> "Counters":
        return Counters(
            tuple(now.since(then) for now, then in zip(self.hosts, before.hosts, strict=True)),
            tuple(now.since(then) for now, then in zip(self.borders, before.borders, strict=True)),
            self.core_drops - before.core_drops,
        )


def traffic_from_router(net_dev: str, interface: str) -> Traffic:
    """The edge's traffic, from the router's end of its link: the edge has sent the bytes that the router received.

    `net_dev` is the text of /proc/net/dev.
    """
    fields = _fields(net_dev, interface)
    return Traffic(out_bytes=fields[_RECEIVED], in_bytes=fields[_SENT])


def drops(net_dev: str, interface: str) -> int:
    """Packets that found the interface's queue full."""
    fields = _fields(net_dev, interface)
    return fields[_RECEIVE_DROPPED] + fields[_SEND_DROPPED]


def _fields(net_dev: str, interface: str) -> list[int]:
    for line in net_dev.splitlines():
        name, colon, numbers = line.partition(":")
        if colon and name.strip() == interface:
            return [int(number) for number in numbers.split()]
    raise KeyError(interface)


class Lab:
    """A running network. Namespaces are files that `namespace.enter_path` takes."""

    def __init__(self, topology: Topology, process: "subprocess.Popen[bytes]", descriptors: dict[str, int]) -> None:
        self.topology = topology
        self._process = process
        self._descriptors = descriptors

    def namespace_of(self, host: int) -> Path:
        """The namespace for the host's processes."""
        return self._path(plan.host_name(host))

    def nat_of(self, host: int) -> Path:
        """The namespace of the masquerading router of a host."""
        return self._path(plan.nat_name(host))

    def check(self) -> None:
        """Raises BenchError if the link process has ended, since nothing would pass any more."""
        code = self._process.poll()
        if code is not None:
            raise BenchError(f"the lab's link process ended (exit code {code})")

    def cpu_s(self) -> float:
        """CPU seconds the link process has used: the price of the delay."""
        return process_group.cpu_s([self._process.pid])

    def counters(self) -> Counters:
        """Bytes over every link so far."""
        hosts, borders = range(len(self.topology.hosts)), range(len(self.topology.borders))
        routers = (plan.CORE, *map(plan.router_name, borders))
        net_dev = {name: namespace.read_inside(self._path(name), "dev") for name in routers}
        of_hosts = (traffic_from_router(net_dev[plan.router_of(self.topology, i)], plan.host_link(i)) for i in hosts)
        of_borders = (traffic_from_router(net_dev[plan.CORE], plan.border_link(i)) for i in borders)
        return Counters(tuple(of_hosts), tuple(of_borders), drops(net_dev[plan.CORE], plan.TUN))

    def _path(self, name: str) -> Path:
        return Path(f"/proc/{self._process.pid}/fd/{self._descriptors[name]}")


class Meter:
    """Measures the lab and the machine from now on."""

    def __init__(self, lab: Lab) -> None:
        self._lab, self._counters, self._link_cpu_s = lab, lab.counters(), lab.cpu_s()
        self._readings: list[machine_load.Reading] = []
        self.began_s = process_s()

    def watch(self) -> None:
        """Checks the lab and reads the machine's load; to be called while workers are waited for."""
        self._lab.check()
        self._readings.append(machine_load.read(process_s()))

    def carried(self) -> Counters:
        return self._lab.counters().since(self._counters)

    def link_cpu_s(self) -> float:
        return self._lab.cpu_s() - self._link_cpu_s

    def busy_share(self, from_s: float, to_s: float) -> float:
        """Share of all the machine's CPUs in use between these seconds after the start."""
        return machine_load.busy_share(self._readings, begin_s=self.began_s + from_s, end_s=self.began_s + to_s)


@contextmanager
def start_lab(topology: Topology) -> Generator[Lab]:
    """Builds the network; it is gone when the block ends, or this process.

    Raises:
        BenchError: a tool or a right is missing.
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
        if not (line := process.stdout.readline()):
            raise BenchError("the lab's link process ended before the network stood")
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
def start_lab_with_workers(topology: Topology, wanted: Plan) -> Generator[tuple[Lab, control.Workers]]:
    """Builds the network, with a prepared worker on each host. Each site gets its host's address."""
    with start_lab(topology) as lab:
        sites = tuple(
            replace(site, listen=str(host_inner(index, nat=host.nat)), namespace=lab.namespace_of(index))
            for index, (site, host) in enumerate(zip(wanted.sites, topology.hosts, strict=True))
        )
        with control.start_workers(replace(wanted, sites=sites), lab.check) as workers:
            yield lab, workers

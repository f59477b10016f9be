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
from dataclasses import replace
from pathlib import Path

import msgspec

from benchmarks.harness import BenchError
from benchmarks.wan import counters, link_process, machine_load, namespace, plan
from benchmarks.wan.counters import Counters
from benchmarks.wan.topology import Topology, host_inner
from benchmarks.workers import control, process_group
from benchmarks.workers.control import deaf_to_ctrl_c
from benchmarks.workers.interface import Plan
from swarm.clock import process_s

_PACKAGES = {"ip": "iproute2", "tc": "iproute2", "nft": "nftables"}
TOOL_FOLDERS = ("/usr/sbin", "/sbin")
"""Folders that are not on everybody's PATH."""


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
        routers = {
            name: namespace.read_inside(self._path(name), "dev")
            for name in (plan.CORE, *map(plan.router_name, range(len(self.topology.borders))))
        }
        core = routers[plan.CORE]
        return Counters(
            hosts=tuple(
                counters.traffic_from_router(routers[plan.router_of(self.topology, index)], plan.host_link(index))
                for index in range(len(self.topology.hosts))
            ),
            borders=tuple(
                counters.traffic_from_router(core, plan.border_link(index))
                for index in range(len(self.topology.borders))
            ),
            core_drops=counters.drops(core, plan.TUN),
        )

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
def started(topology: Topology) -> Generator[Lab]:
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
        yield Lab(topology, process, _descriptors(process.stdout.readline()))
    finally:
        with deaf_to_ctrl_c():
            process.kill()
            process.wait()
            process.stdin.close()
            process.stdout.close()


@contextmanager
def with_workers(topology: Topology, wanted: Plan) -> Generator[tuple[Lab, control.Workers]]:
    """Builds the network, with a prepared worker on each host. Each site gets its host's address."""
    with started(topology) as lab:
        sites = tuple(
            replace(site, listen=str(host_inner(index, nat=host.nat)), namespace=lab.namespace_of(index))
            for index, (site, host) in enumerate(zip(wanted.sites, topology.hosts, strict=True))
        )
        with control.started(replace(wanted, sites=sites), lab.check) as workers:
            yield lab, workers


def _descriptors(line: bytes) -> dict[str, int]:
    if not line:
        raise BenchError("the lab's link process ended before the network stood")
    answer = msgspec.json.decode(line, type=dict[str, int] | str)
    if isinstance(answer, str):
        raise BenchError(f"no network can be built here: {answer}")
    return answer

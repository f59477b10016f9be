"""Describes the machine of a measurement, without any host name, user name or path."""

import os
import platform
from importlib import metadata
from pathlib import Path

import msgspec

from benchmarks.document import commit
from swarm.node.lifecycle import cgroup


class Machine(msgspec.Struct, frozen=True, kw_only=True):
    """Enough to tell whether two measurements can be compared."""

    cpu: str
    cores: int
    memory_bytes: int
    kernel: str
    python: str
    packages: dict[str, str]
    """Version of each library that the figures depend on."""
    load_1m: float
    """Load average over the last minute before the bench; above a few tenths, other programs were at work."""

    def __str__(self) -> str:
        return f"{self.cpu}, {self.cores} cores, load {self.load_1m:.2f} before the start"


def fingerprint() -> Machine:
    commit()  # read before the measurement, during which the checkout may move on
    return Machine(
        cpu=_cpu_model(Path("/proc/cpuinfo").read_text()),
        cores=os.cpu_count() or 1,
        memory_bytes=cgroup.memory().total_bytes,
        kernel=f"{platform.system()} {platform.release()} {platform.machine()}",
        python=platform.python_version(),
        packages={name: metadata.version(name) for name in ("torch", "numpy", "hivemind", "uvloop")},
        load_1m=os.getloadavg()[0],
    )


def available_memory_bytes() -> int:
    """Memory that new programs could use without swapping, by the kernel's estimate and this container's limit."""
    return cgroup.memory().free_bytes()


def _cpu_model(cpuinfo: str) -> str:
    for line in cpuinfo.splitlines():
        name, _, value = line.partition(":")
        if name.strip() in {"model name", "Model", "cpu model"}:
            return value.strip()
    return platform.machine()  # Arm kernels give no model name

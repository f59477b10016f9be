"""Describes the machine of a measurement, without any host name, user name or path."""

import os
import platform
from importlib import metadata
from pathlib import Path

import msgspec

from benchmarks.document import commit
from peers.machine import cgroup

_KIB = 1024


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
        memory_bytes=_meminfo_bytes("MemTotal"),
        kernel=f"{platform.system()} {platform.release()} {platform.machine()}",
        python=platform.python_version(),
        packages={name: metadata.version(name) for name in ("torch", "numpy", "hivemind", "uvloop")},
        load_1m=os.getloadavg()[0],
    )


def available_memory_bytes() -> int:
    """Memory that new programs could use without swapping, by the kernel's estimate and this container's limit."""
    left_bytes = cgroup.left_bytes(Path("/proc/self/cgroup").read_text())
    available_bytes = _meminfo_bytes("MemAvailable")
    return available_bytes if left_bytes is None else min(available_bytes, left_bytes)


def _cpu_model(cpuinfo: str) -> str:
    for line in cpuinfo.splitlines():
        name, _, value = line.partition(":")
        if name.strip() in {"model name", "Model", "cpu model"}:
            return value.strip()
    return platform.machine()  # Arm kernels give no model name


def _meminfo_bytes(key: str) -> int:
    for line in Path("/proc/meminfo").read_text().splitlines():
        name, _, value = line.partition(":")
        if name == key:
            return int(value.split()[0]) * _KIB
    raise OSError(f"/proc/meminfo has no line {key}")

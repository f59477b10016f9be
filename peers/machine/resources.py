"""Measures what this machine has left for a peer: memory, the accelerator's memory, disk, and the speed of its link.

Asks the kernel and never torch: a peer measures before anything slow is imported.
"""

import os
import shutil
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from peers.machine.accelerator import Device
from swarm.node.lifecycle import cgroup

_STATE_PARTS = ("snapshots", "results", "residual", "shared-base", "download")
"""The parts of a peer's state folder that grow with the model."""


@dataclass(frozen=True, kw_only=True)
class Resources:
    """None for a resource that the system does not report."""

    memory_bytes: int | None
    is_limited: bool = False
    """Whether the limit of a container or a service decides."""
    is_granted: bool = False
    """Whether `--memory-gb` decides."""
    swap_bytes: int = 0
    """The part of `memory_bytes` that is swap space."""
    accelerator_bytes: int | None = None
    """Memory of the smallest accelerator that will train; None if the CPU trains."""
    accelerator_free_bytes: int | None = None
    """The least that other programs and the driver have left on one of them."""
    accelerator_warning: str = ""
    """Why the CPU trains although the machine has a GPU; empty otherwise."""
    disk_bytes: int | None = None
    """Free for the state folder, including what this peer has already written there."""
    link_bps: float | None = None
    """The rated speed of the network interface; the link behind it may be slower."""

    @property
    def planned_bytes(self) -> int:
        """The memory that a peer plans with; 0 if unknown. Vectors in swap space would be files, only slower."""
        return 0 if self.memory_bytes is None else max(1, self.memory_bytes - self.swap_bytes)


def measure_resources(state: Path, device: Device, granted_bytes: int | None = None) -> Resources:
    """The room for a peer with this state folder that trains on this device, and may take so much memory."""
    return replace(
        _memory(granted_bytes),
        accelerator_bytes=None if device.kind == "cpu" else device.memory_bytes,
        accelerator_free_bytes=device.free_bytes,
        accelerator_warning=device.warning,
        disk_bytes=_disk(state),
        link_bps=_link_bps(),
    )


def _memory(granted_bytes: int | None) -> Resources:
    try:
        memory = cgroup.memory()
        free_bytes = memory.free_bytes(psutil.swap_memory().free)
    except OSError:
        return Resources(memory_bytes=granted_bytes, is_granted=granted_bytes is not None)
    most_bytes = min(free_bytes, granted_bytes or free_bytes)
    return Resources(
        memory_bytes=most_bytes,
        is_limited=most_bytes == memory.left_bytes,
        is_granted=most_bytes == granted_bytes,
        swap_bytes=max(0, most_bytes - memory.free_bytes()),
    )


def _disk(state: Path) -> int | None:
    place = next(folder for folder in (state, *state.absolute().parents) if folder.is_dir())
    try:
        paths = (path for name in _STATE_PARTS for path in (state / name, *(state / name).rglob("*")))
        return shutil.disk_usage(place).free + sum(path.stat().st_size for path in paths if path.is_file())
    except OSError:
        return None


def _link_bps() -> float | None:
    """The speed of the interface with the default route."""
    try:
        routes = [line.split() for line in Path("/proc/net/route").read_text().splitlines()[1:]]
        cards = psutil.net_if_stats()
    except OSError:
        return None
    mbits = (cards[name].speed for name, destination, *_ in routes if destination == "00000000" and name in cards)
    return next((mbit * 1e6 for mbit in mbits if mbit > 0), None)  # virtual interfaces have no speed


def spare_cores() -> int:
    """All physical cores that this process may use but one, unless OMP_NUM_THREADS names a number."""
    with suppress(KeyError, ValueError):
        return max(1, int(os.environ["OMP_NUM_THREADS"]))
    cores = psutil.cpu_count(logical=False) or os.cpu_count() or 1
    with suppress(AttributeError, OSError, ValueError):  # macOS has neither limit, and no quota reads "max"
        cores = min(cores, len(os.sched_getaffinity(0)))
        quota, period = map(int, Path("/sys/fs/cgroup/cpu.max").read_text().split())
        cores = min(cores, quota // period)
    return max(1, cores - 1)

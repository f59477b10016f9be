"""Measures what this machine has left for a peer: memory, the accelerator's memory, disk space and link speed.

It asks the kernel and never torch, because a peer measures these before anything slow is imported.
"""

import os
import shutil
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from peers.machine.accelerator import Device
from swarm.node.lifecycle import cgroup
from swarm.node.lifecycle.paths import CORPORA_NAME
from swarm.platform.machine import allowed_cores

_STATE_PARTS = ("snapshots", "results", "residual", "shared-base", "download", CORPORA_NAME)
"""The parts of a peer's state folder that grow with the model, or with the run's text."""
_DEFAULT_ROUTE = "00000000"


@dataclass(frozen=True, kw_only=True)
class Resources:
    """The resources that are available to a peer. A figure is None if the system does not report it."""

    memory_bytes: int | None
    is_cgroup_limit: bool = False
    """Whether `memory_bytes` comes from the limit of a container or a service."""
    is_user_limit: bool = False
    """Whether `memory_bytes` comes from `--memory-gb`."""
    swap_bytes: int = 0
    """The part of `memory_bytes` that is swap space."""
    accelerator_bytes: int | None = None
    """The memory of the smallest accelerator that will train, or None if the CPU trains."""
    accelerator_free_bytes: int | None = None
    """The smallest amount that other programs and the driver have left on any of the accelerators."""
    accelerator_warning: str = ""
    """Why the CPU trains although the machine has a GPU, if that is the case."""
    disk_bytes: int | None = None
    """The space for the state folder, including what this peer has already written there."""
    link_bps: float | None = None
    """The rated speed of the network interface. The link behind it may be slower."""

    @property
    def planned_bytes(self) -> int:
        """The memory that a peer plans with, or 0 if it is unknown.

        Swap space does not count, because vectors in it would be like vectors in files, only slower.
        """
        return 0 if self.memory_bytes is None else max(1, self.memory_bytes - self.swap_bytes)


def measure_resources(state: Path, device: Device, granted_bytes: int | None = None) -> Resources:
    """Measure the resources of a peer with this state folder and device. `granted_bytes` is its `--memory-gb`."""
    return replace(
        _measure_memory(granted_bytes),
        accelerator_bytes=None if device.kind == "cpu" else device.memory_bytes,
        accelerator_free_bytes=device.free_bytes,
        accelerator_warning=device.warning,
        disk_bytes=_measure_disk(state),
        link_bps=_rated_link_bps(),
    )


def _measure_memory(granted_bytes: int | None) -> Resources:
    try:
        memory = cgroup.memory()
        free_bytes = memory.free_bytes(_free_swap_bytes())
    except OSError:
        return Resources(memory_bytes=granted_bytes, is_user_limit=granted_bytes is not None)

    usable_bytes = min(free_bytes, granted_bytes) if granted_bytes else free_bytes
    return Resources(
        memory_bytes=usable_bytes,
        is_cgroup_limit=usable_bytes == memory.left_bytes,
        is_user_limit=usable_bytes == granted_bytes,
        swap_bytes=max(0, usable_bytes - memory.free_bytes()),
    )


def _free_swap_bytes() -> int:
    try:
        return psutil.swap_memory().free
    except RuntimeError:  # Windows' performance counters are switched off.
        return 0


def _measure_disk(state: Path) -> int | None:
    """Return the free space for a state folder, which need not exist yet, plus the size of its large files."""
    existing_folder = next(folder for folder in (state, *state.absolute().parents) if folder.is_dir())
    try:
        available_bytes = shutil.disk_usage(existing_folder).free
        for name in _STATE_PARTS:
            paths = (state / name, *(state / name).rglob("*"))
            available_bytes += sum(path.stat().st_size for path in paths if path.is_file())
    except OSError:
        return None
    return available_bytes


def _rated_link_bps() -> float | None:
    """Return the speed of the network interface that has the default route."""
    try:
        routes = [line.split() for line in Path("/proc/net/route").read_text(encoding="utf-8").splitlines()[1:]]
        interfaces = psutil.net_if_stats()
    except OSError:
        return None
    for name, destination, *_ in routes:
        # Virtual interfaces have no speed.
        if destination == _DEFAULT_ROUTE and name in interfaces and interfaces[name].speed > 0:
            return interfaces[name].speed * 1e6
    return None


def spare_cores() -> int:
    """Return one fewer than the physical cores that this process may use, unless OMP_NUM_THREADS names a number."""
    with suppress(KeyError, ValueError):
        return max(1, int(os.environ["OMP_NUM_THREADS"]))

    cores = psutil.cpu_count(logical=False) or os.cpu_count() or 1
    cores = min(cores, allowed_cores())
    # Only Linux has this file, and an unlimited quota reads "max".
    with suppress(OSError, ValueError):
        quota, period = map(int, Path("/sys/fs/cgroup/cpu.max").read_text(encoding="utf-8").split())
        cores = min(cores, quota // period)
    return max(1, cores - 1)

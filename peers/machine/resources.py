"""Measures what this machine has left for a peer: memory, the accelerator's memory, disk, and the speed of its link.

Asks the kernel and never torch: a peer measures before anything slow is imported.
"""

import shutil
from dataclasses import dataclass
from pathlib import Path

from peers.machine import cgroup
from peers.machine.accelerator import Device

_KIB = 1024
_STATE_PARTS = ("snapshots", "results", "residual", "shared-base", "download")
"""The parts of a peer's state folder that grow with the model."""


@dataclass(frozen=True, kw_only=True)
class Room:
    """None for a resource that the system does not report."""

    memory_bytes: int | None
    is_limited: bool = False
    """Whether the limit of a container or a service decides."""
    accelerator_bytes: int | None = None
    """Memory of the accelerator that will train; None if the CPU trains."""
    disk_bytes: int | None = None
    """Free for the state folder, including what this peer has already written there."""
    link_bps: float | None = None
    """The rated speed of the network interface; the link behind it may be slower."""


def room_here(state: Path, device: Device, devices: int = 1) -> Room:
    """The room for a peer with this state folder that trains on `devices` of this device."""
    free_bytes, is_limited = _memory()
    return Room(
        memory_bytes=free_bytes,
        is_limited=is_limited,
        accelerator_bytes=None if device.kind == "cpu" else devices * device.memory_bytes,
        disk_bytes=_disk(state),
        link_bps=_link_bps(),
    )


def _memory() -> tuple[int | None, bool]:
    try:
        lines = Path("/proc/meminfo").read_text().splitlines()
        left_bytes = cgroup.left_bytes(Path("/proc/self/cgroup").read_text())
    except OSError:
        return None, False
    kib = {name: int(rest.split()[0]) for name, _, rest in (line.partition(":") for line in lines)}
    free_bytes = (kib["MemAvailable"] + kib.get("SwapFree", 0)) * _KIB
    if left_bytes is not None and left_bytes < free_bytes:
        return left_bytes, True
    return free_bytes, False


def _disk(state: Path) -> int | None:
    place = next(folder for folder in (state, *state.absolute().parents) if folder.is_dir())
    try:
        return shutil.disk_usage(place).free + sum(_size(state / name) for name in _STATE_PARTS)
    except OSError:
        return None


def _size(path: Path) -> int:
    files = path.rglob("*") if path.is_dir() else (path,)
    return sum(each.stat().st_size for each in files if each.is_file())


def _link_bps() -> float | None:
    """The speed of the interface with the default route."""
    try:
        routes = [line.split() for line in Path("/proc/net/route").read_text().splitlines()[1:]]
    except OSError:
        return None
    for name, destination, *_ in routes:
        if destination == "00000000" and (rate := _number(Path("/sys/class/net") / name / "speed")) is not None:
            return rate * 1e6 if rate > 0 else None  # virtual interfaces say -1
    return None


def _number(path: Path) -> int | None:
    try:
        return int(path.read_text())
    except (OSError, ValueError):
        return None

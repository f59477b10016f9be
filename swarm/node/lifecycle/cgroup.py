"""Free memory, within the limit of a container or a service: control groups, version 2 and 1.

Inside a container, psutil still describes the whole machine. A peer there is killed at the group's limit.
"""

import math
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from swarm.errors import UsageError

ROOT = Path("/sys/fs/cgroup")
_VECTORS_SHARE = 0.5
"""Of the free memory, beside a user's own loop. Nothing is known of it, and it may not have built its model yet."""


class Memory(NamedTuple):
    available_bytes: int
    total_bytes: int
    left_bytes: int | None
    """Within the limit of this container or service; None without a limit."""

    def free_bytes(self, swap_bytes: int = 0) -> int:
        free_bytes = self.available_bytes + swap_bytes
        return free_bytes if self.left_bytes is None else min(free_bytes, self.left_bytes)


def memory() -> Memory:
    """Raises OSError if the system does not tell."""
    found, groups = psutil.virtual_memory(), Path("/proc/self/cgroup")
    return Memory(found.available, found.total, left_bytes(groups.read_text()) if groups.exists() else None)


def left_bytes(membership: str, root: Path = ROOT) -> int | None:
    """Bytes left within the tightest limit of this process's groups; None without a limit.

    Args:
        membership: the content of /proc/self/cgroup.
        root: where the groups are mounted.
    """
    folders: list[Path] = []  # this process's group and those above it, in each hierarchy that counts memory
    for line in membership.splitlines():
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if number != "0" and "memory" not in controllers.split(","):
            continue
        for base in (root, root / "unified") if number == "0" else (root / "memory",):
            group = base / path.strip("/")
            folders += [folder for folder in (group, *group.parents) if folder.is_relative_to(base)]
    return min((left for left in map(_left_in, folders) if left is not None), default=None)


def _left_in(folder: Path) -> int | None:
    for limit, used, cache in (
        ("memory.max", "memory.current", ("active_file", "inactive_file")),
        ("memory.limit_in_bytes", "memory.usage_in_bytes", ("total_active_file", "total_inactive_file")),
    ):
        with suppress(OSError, ValueError):  # "max" is no number either
            limit_bytes, used_bytes = int((folder / limit).read_text()), int((folder / used).read_text())
            return max(0, limit_bytes - used_bytes + _cached(folder / "memory.stat", cache))
    return None


def _cached(path: Path, names: tuple[str, ...]) -> int:
    """Bytes of cached files, which the kernel takes back when it needs memory, also from its active list.

    The figure `file` would be too large: it includes shared memory, which stays without swap.
    """
    try:
        lines = path.read_text().splitlines()
    except OSError:
        return 0
    return sum(int(line.split()[1]) for line in lines if line.partition(" ")[0] in names)


def for_vectors(memory_gb: float | None) -> int | None:
    """The bytes for a node's vectors, by `swarm.join`'s argument; None if nothing limits them. Raises UsageError."""
    if memory_gb is None:
        try:
            return round(_VECTORS_SHARE * memory().free_bytes())
        except OSError:
            return None
    if not 0 <= memory_gb < math.inf:
        raise UsageError(f"memory_gb={memory_gb}: give the node's memory in GB, such as 8")
    return round(memory_gb * 1e9)

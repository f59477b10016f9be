"""Measures the free memory, taking into account the limit of a container or service (cgroups version 1 and 2).

Inside a container, psutil still describes the whole machine, but the kernel kills a peer at its group's limit.
"""

import math
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from swarm.errors import UsageError

ROOT = Path("/sys/fs/cgroup")
_VECTORS_SHARE = 0.5
"""The share of the free memory that a node takes for its model-sized vectors, if it runs beside a user's own training
loop. That loop's needs are unknown, and it may not have allocated its memory yet."""


class Memory(NamedTuple):
    """The machine's memory, and what this process may still use of it."""

    available_bytes: int
    total_bytes: int
    left_bytes: int | None
    """The memory left within the limit of this container or service, or None if there is no limit."""

    def free_bytes(self, swap_bytes: int = 0) -> int:
        """Return the memory that this process can still allocate, if it may also use `swap_bytes` of swap."""
        free_bytes = self.available_bytes + swap_bytes
        if self.left_bytes is None:
            return free_bytes
        return min(free_bytes, self.left_bytes)


class _CgroupFiles(NamedTuple):
    """The names under which one version of cgroups reports memory."""

    limit: str
    usage: str
    cache_keys: tuple[str, ...]


_VERSION_2 = _CgroupFiles("memory.max", "memory.current", ("active_file", "inactive_file"))
_VERSION_1 = _CgroupFiles(
    "memory.limit_in_bytes", "memory.usage_in_bytes", ("total_active_file", "total_inactive_file")
)


def memory() -> Memory:
    """Return the current memory figures, or raise `OSError` if the system does not provide them."""
    machine = psutil.virtual_memory()
    membership = Path("/proc/self/cgroup")
    left = left_bytes(membership.read_text(encoding="utf-8")) if membership.exists() else None
    return Memory(machine.available, machine.total, left)


def left_bytes(membership: str, root: Path = ROOT) -> int | None:
    """Return the memory left within the tightest limit of this process's groups, or None if there is no limit.

    Args:
        membership: The content of `/proc/self/cgroup`.
        root: The folder in which the groups are mounted.
    """
    amounts = [_left_in_group(folder) for folder in _group_folders(membership, root)]
    return min((amount for amount in amounts if amount is not None), default=None)


def _group_folders(membership: str, root: Path) -> list[Path]:
    """Return the folders of this process's group and its ancestors, in each hierarchy that accounts for memory."""
    folders: list[Path] = []
    for line in membership.splitlines():
        hierarchy, _, remainder = line.partition(":")
        controllers, _, path = remainder.partition(":")
        if hierarchy == "0":  # This is the single hierarchy of version 2.
            mounts = [root, root / "unified"]
        elif "memory" in controllers.split(","):
            mounts = [root / "memory"]
        else:
            continue

        for mount in mounts:
            group = mount / path.strip("/")
            folders += [folder for folder in (group, *group.parents) if folder.is_relative_to(mount)]
    return folders


def _left_in_group(folder: Path) -> int | None:
    for files in (_VERSION_2, _VERSION_1):
        with suppress(OSError, ValueError):  # A group without a limit has the text "max" instead of a number.
            limit_bytes = int((folder / files.limit).read_text(encoding="utf-8"))
            used_bytes = int((folder / files.usage).read_text(encoding="utf-8"))
            return max(0, limit_bytes - used_bytes + _reclaimable_bytes(folder / "memory.stat", files.cache_keys))
    return None


def _reclaimable_bytes(path: Path, keys: tuple[str, ...]) -> int:
    """Return the size of the file cache, which the kernel reclaims when it needs memory, even from its active list.

    The statistic called `file` would be too large, because it includes shared memory, which stays if there is no swap.
    """
    try:
        lines = path.read_text(encoding="utf-8").splitlines()
    except OSError:
        return 0
    return sum(int(line.split()[1]) for line in lines if line.partition(" ")[0] in keys)


def vector_budget_bytes(memory_gb: float | None) -> int | None:
    """Return the bytes that a node may use for vectors, given `swarm.join`'s `memory_gb`, or None for no limit.

    Raises:
        UsageError: `memory_gb` is negative or not finite.
    """
    if memory_gb is None:
        try:
            return round(_VECTORS_SHARE * memory().free_bytes())
        except OSError:
            return None
    if not 0 <= memory_gb < math.inf:
        raise UsageError(f"memory_gb={memory_gb}: give the node's memory in GB, such as 8")
    return round(memory_gb * 1e9)

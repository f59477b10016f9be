"""Writes files so that a crash leaves either the old content or the new content.

The new content goes into a file of its own, which is synced and renamed; then its folder is synced. Every error of the
disk is a StateError of one sentence that names the file.
"""

import asyncio
import errno
import math
import mmap
import os
import shutil
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

from swarm.errors import StateError, disk_errors

if TYPE_CHECKING:  # it brings numpy, which a command that only writes files does not need
    from swarm.vector.grid import Buffer

_WRITES = count()
_SYNC_EVERY_BYTES = 32 * 1024 * 1024
"""Large files are synced after so many bytes. A vote's sync waits for all unsynced data, so there must be little."""
_MIN_HOLE_BYTES = 2**20


def read_file(path: Path) -> bytes | None:
    """The file's bytes, or None if nothing lies there. Raises StateError when it cannot be read."""
    with disk_errors(path, "read"), suppress(FileNotFoundError):
        return path.read_bytes()
    return None


def map_file(path: Path) -> memoryview | None:
    """As `read_file`, but the bytes stay in the page cache. Only for files that are never changed in place."""
    with disk_errors(path, "read"), suppress(FileNotFoundError), path.open("rb") as file:
        is_empty = not os.fstat(file.fileno()).st_size
        return memoryview(b"" if is_empty else mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    return None


def free_bytes(path: Path) -> float:
    """The room on a path's disk. It is infinite on network file systems that report no sizes. Raises OSError."""
    usage = shutil.disk_usage(path)
    return usage.free if usage.total else math.inf


def require_room(path: Path, size_bytes: int) -> None:
    """Raises StateError if a file cannot fit. Trying would fill the disk for a moment, and the ledger would fail."""
    with suppress(OSError):  # the write then names the cause
        if free_bytes(path.parent) < size_bytes:
            full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            raise StateError(f"cannot write {path}: {full.strerror}") from full


async def write_file(path: Path, parts: "Iterable[Buffer]", *, mode: int = 0o644) -> None:
    """Replaces the file in one step, in a thread, since a disk can be slow.

    Raises:
        StateError: the disk refuses; the old file is as it was.
    """
    await asyncio.to_thread(replace_file, path, parts, mode=mode)


def replace_file(path: Path, parts: "Iterable[Buffer]", *, mode: int = 0o644) -> None:
    """`write_file` for callers that may block. Raises StateError likewise."""
    with disk_errors(path, "write"):
        # Every write has its own name: if its task is cancelled, its thread goes on beside the next write.
        beside = path.with_name(f"{path.name}.{next(_WRITES)}.new")
        try:
            with os.fdopen(os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode), "wb") as file:
                unsynced_bytes = 0
                for part in parts:
                    # Many zeros, as the outer vectors of state 0 are, become a hole.
                    if len(part) >= _MIN_HOLE_BYTES and not any(part[:64]) and bytes(part) == bytes(len(part)):
                        file.truncate(file.seek(len(part), os.SEEK_CUR))
                        continue
                    file.write(part)
                    unsynced_bytes += len(part)
                    if unsynced_bytes >= _SYNC_EVERY_BYTES:
                        file.flush()
                        os.fsync(file.fileno())
                        unsynced_bytes = 0
                file.flush()
                os.fsync(file.fileno())
            beside.rename(path)
        finally:
            beside.unlink(missing_ok=True)  # does nothing after the rename
        _sync(path.parent)


def move_file(source: Path, path: Path) -> None:
    """As `replace_file`, with the content of another file of the same disk, which goes."""
    with disk_errors(path, "write"):
        _sync(source)
        source.chmod(0o644)
        source.rename(path)
        _sync(path.parent)


def replace_files(files: Mapping[Path, bytes]) -> None:
    """As `replace_file` for many small files of one folder, in their order. Raises StateError likewise.

    All are written before any is synced, so that the disk can take them together. Each is written as NAME.new first,
    so calls for the same names must not overlap.
    """
    beside = {path: half_written(path) for path in files}
    path = Path()
    try:
        try:
            for path, data in files.items():
                with beside[path].open("wb") as file:
                    file.write(data)
                    file.flush()
                    if hasattr(os, "posix_fadvise"):  # starts the write, and does not wait for it
                        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            for path in files:
                _sync(beside[path])
            for path in files:
                beside.pop(path).rename(path)
        finally:
            for left in beside.values():
                left.unlink(missing_ok=True)
        _sync(path.parent)
    except OSError as error:
        raise StateError(f"cannot write {path}: {error.strerror}") from None


def half_written(path: Path) -> Path:
    """The name under which `replace_files` writes a file first."""
    return path.with_name(f"{path.name}.new")


def write_at(path: Path, data: "Buffer", offset: int, *, mode: int = 0o644) -> None:
    """Writes a piece of a growing file into the page cache, which survives SIGKILL. Raises OSError."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, mode)
    try:
        left = memoryview(data)
        while left:
            written = os.pwrite(descriptor, left, offset)
            left, offset = left[written:], offset + written
    finally:
        os.close(descriptor)


def sync_folder(folder: Path) -> None:
    """Syncs everything below a folder, files before the folders that name them. Raises StateError."""

    def unreadable(error: OSError) -> None:
        raise error

    with disk_errors(folder):
        for parent, _, names in os.walk(folder, topdown=False, onerror=unreadable):
            for name in names:
                _sync(Path(parent, name))
            _sync(Path(parent))


def remove_half_written(folder: Path) -> None:
    """Removes files that a crash left half written. Raises OSError."""
    for path in folder.glob("*.new"):
        if not path.is_dir():  # the folder of a killed final export, which the next one empties
            path.unlink()


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)

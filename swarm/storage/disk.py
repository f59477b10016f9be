"""Reads and writes files in such a way that a crash leaves either the old content or the new, never a mixture.

The new content goes into a temporary file, which is synced and renamed, and then its folder is synced. Unless a
function says otherwise, it reports every disk error as a StateError with one sentence that names the file.
"""

import asyncio
import errno
import math
import mmap
import os
import shutil
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from swarm.errors import StateError, disk_errors
from swarm.platform.files import (
    open_descriptor,
    open_removable,
    remove_file,
    rename_path,
    start_writeback,
    sync_path,
    write_all,
)
from swarm.storage.staged_file import StagedFile

if TYPE_CHECKING:  # that module imports numpy, which a command that only writes files does not need
    from swarm.vector.grid import Buffer


def read_file(path: Path) -> bytes | None:
    """Return a file's bytes, or None if it does not exist."""
    with disk_errors(path, "read"), suppress(FileNotFoundError), open_removable(path, buffering=0) as file:
        return file.read()
    return None


def map_file(path: Path) -> memoryview | None:
    """Like `read_file`, but map the file instead of copying it. Use this only for files that never change in place."""
    with disk_errors(path, "read"), suppress(FileNotFoundError), open_removable(path) as file:
        if not os.fstat(file.fileno()).st_size:
            return memoryview(b"")  # an empty file cannot be mapped
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    return None


def free_bytes(path: Path) -> float:
    """Return the free space on a path's disk, or infinity on a file system that reports no size. May raise OSError."""
    usage = shutil.disk_usage(path)
    return usage.free if usage.total else math.inf


def require_free_space(path: Path, size_bytes: int) -> None:
    """Raise StateError if a file cannot fit.

    Merely trying to write it would fill the disk for a moment, which would make writes to the ledger fail too.
    """
    with suppress(OSError):  # the write itself will report the cause
        if free_bytes(path.parent) < size_bytes:
            disk_full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            raise StateError(f"cannot write {path}: {disk_full.strerror}") from disk_full


async def write_file(path: Path, parts: "Iterable[Buffer]", *, mode: int = 0o644) -> None:
    """The asynchronous form of `replace_file`, which runs in a thread because a disk can be slow."""
    await asyncio.to_thread(replace_file, path, parts, mode=mode)


def replace_file(path: Path, parts: "Iterable[Buffer]", *, mode: int = 0o644) -> None:
    """Atomically replace a file with the concatenation of `parts`. If writing them fails, the old file is unchanged."""
    with disk_errors(path, "write"), closing(StagedFile(path, mode)) as file:
        file.write(parts)
        file.sync()
        file.move_to(path)


def move_file(source: Path, path: Path) -> None:
    """Atomically replace a file by syncing and renaming another one on the same disk."""
    with disk_errors(path, "write"):
        sync_path(source)
        source.chmod(0o644)
        rename_path(source, path)
        sync_path(path.parent)


def replace_files(files: Mapping[Path, bytes]) -> None:
    """Like `replace_file`, for many small files in one folder, which appear in the order of the mapping.

    All are written before any is synced, so that the disk can handle them together. Their temporary names are fixed
    (`half_written`), so calls for the same files must not overlap.
    """
    temporaries = {path: half_written(path) for path in files}
    path = Path()  # always the file in progress, for the error message
    try:
        try:
            for path, data in files.items():
                with temporaries[path].open("wb") as file:
                    file.write(data)
                    file.flush()
                    start_writeback(file.fileno())
            for path in files:
                sync_path(temporaries[path])
            for path in files:
                rename_path(temporaries.pop(path), path)
        finally:
            for leftover in temporaries.values():
                remove_file(leftover, missing_ok=True)
        sync_path(path.parent)
    except OSError as error:
        raise StateError(f"cannot write {path}: {error.strerror}") from None


def half_written(path: Path) -> Path:
    """Return the temporary name under which `replace_files` first writes a file."""
    return path.with_name(f"{path.name}.new")


def write_at(path: Path, data: "Buffer", offset: int, *, mode: int = 0o644) -> None:
    """Write a piece of a growing file without syncing, so that it survives SIGKILL at least. May raise OSError."""
    descriptor = open_descriptor(path, os.O_WRONLY | os.O_CREAT, mode)
    try:
        write_all(descriptor, memoryview(data), offset)
    finally:
        os.close(descriptor)


def sync_folder(folder: Path) -> None:
    """Sync everything below a folder, each file before the folder that contains it."""

    def reraise(error: OSError) -> None:
        raise error

    with disk_errors(folder):
        for parent, _, names in os.walk(folder, topdown=False, onerror=reraise):
            for name in names:
                sync_path(Path(parent, name))
            sync_path(Path(parent))


def remove_half_written(folder: Path) -> None:
    """Remove the temporary files that a crash has left in a folder. May raise OSError."""
    for path in folder.glob("*.new"):
        if not path.is_dir():  # such a folder is an interrupted export of the final model, which the next one empties
            remove_file(path)

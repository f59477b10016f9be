"""Finds a place for large temporary files. On many systems /tmp is memory."""

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

import psutil

_IN_MEMORY = ("tmpfs", "ramfs")
_FOR_LARGE_FILES = Path("/var/tmp")


def folder_on_disk(size_bytes: int, *others: Path) -> Path | None:
    """The first of TMPDIR, /var/tmp and `others` that is on a disk, may be written, and has so much room."""
    for folder in (Path(tempfile.gettempdir()), _FOR_LARGE_FILES, *others):
        with suppress(OSError):
            disk = shutil.disk_usage(folder)
            has_room = disk.free >= size_bytes or not disk.total  # some network file systems report no size
            if has_room and os.access(folder, os.W_OK | os.X_OK) and not _is_memory(folder):
                return folder
    return None


def temporary_folder(prefix: str) -> "tempfile.TemporaryDirectory[str]":
    """A private folder that may have to take a model. It lies in memory only if no disk is at hand."""
    return tempfile.TemporaryDirectory(prefix=prefix, dir=folder_on_disk(0))


def _is_memory(folder: Path) -> bool:
    folder = folder.resolve()
    above = [each for each in psutil.disk_partitions(all=True) if folder.is_relative_to(each.mountpoint)]
    # Of two mounts at one place, the later one counts.
    return bool(above) and max(reversed(above), key=lambda each: len(each.mountpoint)).fstype in _IN_MEMORY

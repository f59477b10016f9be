"""Folders for unfinished and temporary files.

Files are made in a hidden folder before they get their name, so that nobody ever finds half of them. Large temporary
ones need a folder on a disk, because /tmp is memory on many systems.
"""

import fcntl
import os
import shutil
import tempfile
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from swarm.errors import StateError

_IN_MEMORY = ("tmpfs", "ramfs")
_FOR_LARGE_FILES = Path("/var/tmp")


@contextmanager
def hidden_beside(out: Path, command: str) -> Generator[Path]:
    """An empty folder beside `out`, removed at the end. Leftovers of a killed attempt are removed first.

    Args:
        command: the command that the user typed, for the message.

    Raises:
        StateError: another process is writing `out`.
    """
    folder = hidden_name(out)
    with locked(folder, f"another `{command}` is writing {out}"):
        try:
            empty_folder(folder)
            yield folder
        finally:
            shutil.rmtree(folder, ignore_errors=True)


def hidden_name(out: Path) -> Path:
    return out.with_name(f".{out.name}.new")


@contextmanager
def locked(folder: Path, refusal: str) -> Generator[None]:
    """Makes a folder if need be, and holds it. Raises StateError with `refusal` if another process does."""
    folder.mkdir(mode=0o700, exist_ok=True)
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StateError(refusal) from None
        yield
    finally:
        os.close(descriptor)


def empty_folder(folder: Path) -> None:
    """Removes everything in a folder. Raises OSError."""
    for path in folder.iterdir():
        shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()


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

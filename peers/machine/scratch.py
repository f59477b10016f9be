"""Provides folders for unfinished output and for large temporary files.

Output is written in a hidden folder and then renamed, so that nobody ever finds half of it. Large temporary files need
a folder on a disk, because /tmp is kept in memory on many systems.
"""

import os
import shutil
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from swarm.errors import StateError
from swarm.platform.files import remove_file, remove_tree
from swarm.platform.locks import lock_folder

_MEMORY_FILE_SYSTEMS = ("tmpfs", "ramfs")
_FOR_LARGE_FILES = Path("/var/tmp")


@contextmanager
def hidden_beside(out: Path, command: str) -> Generator[Path]:
    """Yield an empty, locked folder beside `out`, and delete it afterwards. Leftovers of a killed attempt are removed.

    Args:
        command: the command that the user typed, for the error message.

    Raises:
        StateError: another process is writing `out`.
    """
    folder = hidden_name(out)
    with locked(folder, f"another `{command}` is writing {out}"):
        try:
            empty_folder(folder)
            yield folder
        finally:
            remove_tree(folder, ignore_errors=True)


def hidden_name(out: Path) -> Path:
    """Return the path of the hidden folder in which `out` is prepared."""
    return out.with_name(f".{out.name}.new")


@contextmanager
def locked(folder: Path, refusal: str) -> Generator[None]:
    """Create a folder if necessary, and lock it. Raises StateError with `refusal` if another process has the lock."""
    folder.mkdir(mode=0o700, exist_ok=True)
    with ExitStack() as stack:
        try:
            stack.enter_context(lock_folder(folder))
        except BlockingIOError:
            raise StateError(refusal) from None
        yield


def empty_folder(folder: Path) -> None:
    """Delete everything in a folder. Raises OSError."""
    for path in folder.iterdir():
        if path.is_dir() and not path.is_symlink():
            remove_tree(path)
        else:
            remove_file(path)


def folder_on_disk(size_bytes: int, *others: Path) -> Path | None:
    """Return the first of TMPDIR, /var/tmp and `others` that is writable, on a disk, and has this much free space."""
    for folder in (Path(tempfile.gettempdir()), _FOR_LARGE_FILES, *others):
        with suppress(OSError):
            disk = shutil.disk_usage(folder)
            has_space = disk.free >= size_bytes or not disk.total  # some network file systems report no size
            if has_space and os.access(folder, os.W_OK | os.X_OK) and not _is_memory(folder):
                return folder
    return None


def temporary_folder(prefix: str) -> tempfile.TemporaryDirectory[str]:
    """Create a private temporary folder that may have to hold a model. It is in memory only if no disk is available."""
    return tempfile.TemporaryDirectory(prefix=prefix, dir=folder_on_disk(0))


def _is_memory(folder: Path) -> bool:
    """Return whether a folder is on a file system that is kept in memory."""
    folder = folder.resolve()
    mounts = [mount for mount in psutil.disk_partitions(all=True) if folder.is_relative_to(mount.mountpoint)]
    if not mounts:
        return False
    # The innermost mount counts, and of two at the same path, the later one.
    innermost = max(reversed(mounts), key=lambda mount: len(mount.mountpoint))
    return innermost.fstype in _MEMORY_FILE_SYSTEMS

"""Locks on Linux and macOS. They must remain `flock` locks, because peers of earlier releases take those."""

import fcntl
import os
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from swarm.platform.errors import LockingError

assert sys.platform != "win32"


def lock_file(path: Path, flags: int = os.O_CREAT, mode: int = 0o666, *, wait: bool = False) -> int:
    """Open and lock a file, and return a descriptor that holds the lock until all its copies are closed.

    Copies that child processes have inherited count too. `flags` and `mode` are those of `open_descriptor`.

    Raises:
        BlockingIOError: The lock is held, and `wait` is false.
        LockingError: The file system cannot lock the file.
        OSError: The file cannot be opened.
    """
    descriptor = os.open(path, os.O_WRONLY | flags, mode)  # NFS locks only files that are open for writing.
    try:
        _flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def confirm_lock(descriptor: int) -> None:
    """Make sure that a copy of a descriptor from `lock_file` holds its lock, or raise as that function does."""
    _flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def is_locked(path: Path) -> bool:
    """Return whether a file is known to be locked. Processes that ask at the same time do not mislead each other."""
    try:
        with path.open("rb") as file:
            _flock(file.fileno(), fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


@contextmanager
def lock_folder(folder: Path) -> Generator[None]:
    """Lock a folder without adding a file to it. It may be renamed or removed meanwhile. Raises as `lock_file`."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        _flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)


def _flock(descriptor: int, operation: int) -> None:
    try:
        fcntl.flock(descriptor, operation)
    except BlockingIOError:
        raise
    except OSError as error:
        raise LockingError(*error.args) from None

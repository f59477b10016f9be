"""Locks on Windows, where a file is locked by opening it for writing and refusing to share that access.

filelock and portalocker lock a range of bytes instead. Such a lock belongs to one process, so a node could not inherit
the lock on its state folder.
"""

import errno
import math
import os
import sys
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, cast

import win32api
import win32event
import win32file
import winerror

from swarm.clock import pause_s, process_s
from swarm.platform.windows.errors import os_errors
from swarm.platform.windows.files import SHARE_ALL, open_with_sharing

assert sys.platform == "win32"

_NO_OTHER_WRITER = SHARE_ALL & ~win32file.FILE_SHARE_WRITE
_POLL_INTERVAL_S = 0.05
_SCAN_LIMIT_S = 0.5
"""A virus scanner that reads the file can look like a holder of its lock, so even a single attempt lasts this long."""


def lock_file(path: Path, flags: int = os.O_CREAT, mode: int = 0o666, *, wait: bool = False) -> int:
    deadline_s = math.inf if wait else process_s() + _SCAN_LIMIT_S
    while True:
        try:
            return open_with_sharing(path, os.O_WRONLY | flags, mode, _NO_OTHER_WRITER)
        except OSError as error:
            if error.winerror != winerror.ERROR_SHARING_VIOLATION:
                raise
        if process_s() >= deadline_s:
            raise _held(path)
        pause_s(_POLL_INTERVAL_S)


def confirm_lock(descriptor: int) -> None:
    """The descriptor holds the lock as long as it is open."""
    os.fstat(descriptor)


def is_locked(path: Path) -> bool:
    try:
        os.close(open_with_sharing(path, os.O_RDONLY, 0o666, _NO_OTHER_WRITER))
    except OSError as error:
        return error.winerror == winerror.ERROR_SHARING_VIOLATION
    return False


@contextmanager
def lock_folder(folder: Path) -> Generator[None]:
    """The lock is the existence of a mutex that is named after the folder, so other machines do not see it.

    Refusing to share the folder itself would also forbid renaming files in it.
    """
    status = folder.stat()
    name = rf"Global\tapestry-folder-{status.st_dev}-{status.st_ino}"
    try:
        with os_errors(folder):
            mutex = win32event.CreateMutex(cast(Any, None), False, name)
            has_existed = win32api.GetLastError() == winerror.ERROR_ALREADY_EXISTS
    except PermissionError:  # Another user has created it.
        raise _held(folder) from None
    with closing(cast(Any, mutex)):
        if has_existed:
            raise _held(folder)
        yield


def _held(path: Path) -> BlockingIOError:
    return BlockingIOError(errno.EAGAIN, "another process has locked it", str(path))

"""A folder for a daemon's socket and log that does not outlive its process, even if that is killed.

The socket's path must be short. So the folder lies in the system's folder for temporary files, or in /tmp if that has a
long name. The folder holds a locked file, and the kernel drops the lock with the process. Each process that makes a
folder removes all folders whose lock is free. A file is locked before it gets its name, so a folder that is just being
made is never removed.
"""

import fcntl
import os
import shutil
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from swarm.errors import disk_errors

_PREFIX = "tapestry-"
_LOCK = "owner.lock"
_MAX_SOCKET_PATH = 107 if sys.platform == "linux" else 103
"""The longest path of a unix socket that the kernel takes, in bytes."""
_LONGEST_SOCKET = f"{_PREFIX}12345678/control.sock"


class PrivateFolder:
    """A fresh folder, readable by its owner only, until `remove` or the end of this process."""

    def __init__(self) -> None:
        """Makes the folder, and removes folders that killed processes of this user have left.

        Raises:
            StateError: the system's folder for temporary files cannot be written.
        """
        temporary = socket_directory()
        for lock in temporary.glob(f"{_PREFIX}*/{_LOCK}"):
            with suppress(OSError):  # a living process's folder, another user's, or one that is just being removed
                with os.fdopen(os.open(lock, os.O_WRONLY), "wb") as file:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(lock.parent, ignore_errors=True)
        with disk_errors(temporary, "make a folder in"):
            self.path = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=temporary))
            unnamed = self.path / f"{_LOCK}.new"
            self._lock = os.open(unnamed, os.O_WRONLY | os.O_CREAT, 0o600)
            fcntl.flock(self._lock, fcntl.LOCK_EX)
            unnamed.rename(self.path / _LOCK)

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)
        os.close(self._lock)


def socket_directory(below: str = "") -> Path:
    """The folder for temporary files, or /tmp if the path of a socket in a private folder there would be too long.

    Args:
        below: the folder in it that is to hold the private folders.
    """
    temporary = Path(tempfile.gettempdir())
    fits = len(os.fsencode(temporary / below / _LONGEST_SOCKET)) <= _MAX_SOCKET_PATH
    return temporary if fits else Path("/tmp")  # batch systems name TMPDIR after project, person and job

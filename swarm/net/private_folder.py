"""Provides a private temporary folder for a daemon's socket and log, which is cleaned up even after a kill.

Each folder holds a lock file, whose lock the kernel releases when the owning process ends. Whoever creates a folder
first removes all those whose lock is free. The file is locked before it gets its name, so a folder that is still being
created is never mistaken for an abandoned one.

A socket's path must be short, so the folder goes into /tmp if the system's temporary folder has a long name.
"""

import os
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from swarm.errors import disk_errors
from swarm.platform.files import remove_tree, rename_path
from swarm.platform.locks import lock_file

_PREFIX = "tapestry-"
_LOCK = "owner.lock"
_MAX_SOCKET_PATH = 107 if sys.platform == "linux" else 103
"""The longest path of a unix socket that the kernel takes, in bytes."""
_LONGEST_SOCKET = f"{_PREFIX}12345678/control.sock"


class PrivateFolder:
    """A new folder that only its owner can read. It lasts until `remove` is called or this process ends."""

    def __init__(self) -> None:
        """Create the folder, after removing those that killed processes of this user have left behind.

        Raises:
            StateError: The system's temporary folder cannot be written.
        """
        parent = socket_directory()
        _remove_abandoned(parent)
        with disk_errors(parent, "make a folder in"):
            self.path = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))
            new_lock = self.path / f"{_LOCK}.new"
            self._lock = lock_file(new_lock, mode=0o600, wait=True)
            rename_path(new_lock, self.path / _LOCK)

    def remove(self) -> None:
        """Release the folder's lock, and delete it with its contents."""
        os.close(self._lock)  # Windows may keep a folder that has an open file.
        remove_tree(self.path, ignore_errors=True)


def _remove_abandoned(parent: Path) -> None:
    for lock in parent.glob(f"{_PREFIX}*/{_LOCK}"):
        # An error means that the folder is in use, belongs to another user, or is being removed by someone else.
        with suppress(OSError):
            os.close(lock_file(lock, flags=0))
            remove_tree(lock.parent, ignore_errors=True)


def socket_directory(below: str = "") -> Path:
    """Return the system's temporary folder, or /tmp if a socket in a private folder there would have too long a path.

    Batch systems cause this, because they name TMPDIR after the project, the user and the job.

    Args:
        below: The subfolder that will hold the private folders.
    """
    temporary = Path(tempfile.gettempdir())
    if sys.platform == "win32":  # It has neither the daemon nor /tmp.
        return temporary
    fits = len(os.fsencode(temporary / below / _LONGEST_SOCKET)) <= _MAX_SOCKET_PATH
    return temporary if fits else Path("/tmp")

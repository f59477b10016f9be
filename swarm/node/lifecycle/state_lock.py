"""Locks a state folder before anything in it is touched, so that only one peer at a time can use it."""

import errno
import hashlib
import os
from contextlib import AbstractContextManager
from pathlib import Path

from swarm.errors import StateError
from swarm.platform.errors import LockingError
from swarm.platform.files import NO_FOLLOW, user_id
from swarm.platform.locks import confirm_lock, lock_file

_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)
"""The errors from NFS without its lock service, and from Lustre without the mount option `flock`."""
_LOCAL = Path("/tmp")
"""The folder for fallback locks. All processes must agree on it, and batch systems give each job its own TMPDIR."""


class StateLock(AbstractContextManager["StateLock"]):
    """A lock on a state folder, held until `close` and until every process that inherited `descriptor` has ended."""

    def __init__(self, state: Path, descriptor: int = -1) -> None:
        """Create and lock the folder, or take over a lock whose `descriptor` this process has inherited.

        Raises:
            StateError: Another peer holds the lock, or the disk failed.
        """
        self.descriptor = descriptor
        try:
            if descriptor < 0:
                state.mkdir(parents=True, exist_ok=True)
            self._acquire(state)
        except BlockingIOError:
            self.close()
            raise StateError(f"another peer is using the state folder {state}: give this one its own --state") from None
        except OSError as error:
            self.close()
            raise StateError(f"cannot use the state folder {state}: {error.strerror}") from None

    def _acquire(self, state: Path) -> None:
        try:
            if self.descriptor < 0:
                self.descriptor = lock_file(state / "lock")
            else:
                confirm_lock(self.descriptor)
        except LockingError as error:
            if error.errno not in _NO_LOCKS:
                raise
            # This file system has no locks, so lock a local file instead, which keeps out only this machine's peers.
            self.close()
            path_digest = hashlib.sha256(bytes(state.resolve())).hexdigest()[:16]
            path = _LOCAL / f"tapestry-{user_id()}-{path_digest}.lock"
            self.descriptor = lock_file(path, os.O_CREAT | NO_FOLLOW, 0o600)

    def close(self) -> None:
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1

    def __exit__(self, *_: object) -> None:
        self.close()

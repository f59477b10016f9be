"""Locks a state folder, which belongs to one peer at a time, before anything in it is touched."""

import errno
import fcntl
import hashlib
import os
from contextlib import AbstractContextManager
from pathlib import Path

from swarm.errors import StateError

_NO_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP)
"""The answers of NFS without its lock service, and of Lustre without the mount option `flock`."""
_LOCAL = Path("/tmp")
"""Not TMPDIR: all processes of a machine must agree on it, and batch systems give each job its own."""


class StateLock(AbstractContextManager["StateLock"]):
    """Holds a state folder until `close`, or until the last process that was handed `descriptor` has ended."""

    def __init__(self, state: Path, descriptor: int = -1) -> None:
        """Makes the folder and locks it; `descriptor` is that of a lock which this process was handed.

        Raises:
            StateError: another peer holds the folder, or the disk refuses.
        """
        self.descriptor = descriptor
        try:
            if descriptor < 0:
                state.mkdir(parents=True, exist_ok=True)
                # NFS locks only files that are open for writing.
                self.descriptor = os.open(state / "lock", os.O_WRONLY | os.O_CREAT, 0o666)
            try:
                fcntl.flock(self.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                if error.errno not in _NO_LOCKS:
                    raise
                # Without locks in the file system, a local file stands in. It keeps only this machine's peers out.
                self.close()
                name = f"tapestry-{os.getuid()}-{hashlib.sha256(bytes(state.resolve())).hexdigest()[:16]}.lock"
                self.descriptor = os.open(_LOCAL / name, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
                fcntl.flock(self.descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            raise StateError(f"another peer is using the state folder {state}: give this one its own --state") from None
        except OSError as error:
            self.close()
            raise StateError(f"cannot use the state folder {state}: {error.strerror}") from None

    def close(self) -> None:
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1

    def __exit__(self, *_: object) -> None:
        self.close()

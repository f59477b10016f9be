"""Locking a state folder on cluster file systems, whose errors are simulated.

Where a file system has no locks, the peer takes one in a local folder instead.
"""

import errno
import fcntl
import os
from pathlib import Path

import pytest

from swarm.errors import StateError
from swarm.node.lifecycle import state_lock
from swarm.node.lifecycle.state_lock import StateLock


def simulate_file_system(monkeypatch: pytest.MonkeyPatch, folder: Path, *, lock_error: int | None) -> None:
    """Make locks under `folder` fail with this error number. As on NFS, they always fail for read-only files."""
    real_flock = fcntl.flock

    def flock(descriptor: int, operation: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        is_read_only = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
        error = errno.EBADF if is_read_only else lock_error
        if error is not None and path.is_relative_to(folder):
            raise OSError(error, os.strerror(error))
        real_flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", flock)


@pytest.mark.parametrize("lock_error", [None, errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP], ids=errno.errorcode.get)
def test_a_folder_has_one_peer_at_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lock_error: int | None
) -> None:
    home = tmp_path / "home"
    link_to_home = tmp_path / "link"
    link_to_home.symlink_to(home)
    simulate_file_system(monkeypatch, home, lock_error=lock_error)
    monkeypatch.setattr(state_lock, "_LOCAL", tmp_path)

    with StateLock(home / "a") as supervisors_lock, StateLock(home / "b"):
        # A node is handed a copy of its supervisor's lock. Closing that copy does not free the folder.
        nodes_lock = StateLock(home / "a", os.dup(supervisors_lock.descriptor))
        nodes_lock.close()

        for same_folder in (home / "a", link_to_home / "a"):
            with pytest.raises(StateError, match="another peer is using"):
                StateLock(same_folder)

    # Now the folder is free again.
    StateLock(home / "a").close()


def test_broken_file_system_raises_a_state_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    simulate_file_system(monkeypatch, tmp_path, lock_error=errno.ESTALE)

    with pytest.raises(StateError, match=r"cannot use the state folder .*Stale file handle"):
        StateLock(tmp_path)

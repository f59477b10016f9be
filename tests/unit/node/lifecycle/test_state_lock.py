"""Locking a state folder on cluster file systems, whose error codes are simulated."""

import errno
import fcntl
import os
from pathlib import Path

import pytest

from swarm.errors import StateError
from swarm.node.lifecycle import state_lock
from swarm.node.lifecycle.state_lock import StateLock


def answer(monkeypatch: pytest.MonkeyPatch, folder: Path, code: int | None) -> None:
    """Locks in the folder fail with `code`. As on NFS, they always fail for a file that is open for reading only."""
    real = fcntl.flock

    def flock(descriptor: int, how: int) -> None:
        is_read_only = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY
        failure = errno.EBADF if is_read_only else code
        if failure and Path(os.readlink(f"/proc/self/fd/{descriptor}")).is_relative_to(folder):
            raise OSError(failure, os.strerror(failure))
        real(descriptor, how)

    monkeypatch.setattr(fcntl, "flock", flock)


@pytest.mark.parametrize("code", [None, errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP])
def test_a_folder_has_one_peer_at_a_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int | None) -> None:
    home = tmp_path / "home"
    answer(monkeypatch, home, code)
    monkeypatch.setattr(state_lock, "_LOCAL", tmp_path)
    (tmp_path / "link").symlink_to(home)
    with StateLock(home / "a") as held, StateLock(home / "b"):
        StateLock(home / "a", os.dup(held.descriptor)).close()  # the node is handed its supervisor's lock
        for name in (home / "a", tmp_path / "link" / "a"):
            with pytest.raises(StateError, match="another peer is using"):
                StateLock(name)
    StateLock(home / "a").close()


def test_broken_file_system_raises_a_state_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answer(monkeypatch, tmp_path, errno.ESTALE)
    with pytest.raises(StateError, match=r"cannot use the state folder .*Stale file handle"):
        StateLock(tmp_path)

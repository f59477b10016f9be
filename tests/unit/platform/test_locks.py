"""What `swarm.platform.locks` promises on every system."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from swarm.net.private_folder import PrivateFolder
from swarm.platform.files import rename_path
from swarm.platform.locks import confirm_lock, is_locked, lock_file, lock_folder

HOLDER = """
import pathlib, sys
from swarm.platform.locks import lock_file, lock_folder
path = pathlib.Path(sys.argv[1])
lock_file(path)
with lock_folder(path.parent):
    print("locked", flush=True)
    input()
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "Łódź 日本.lock"


def test_a_lock_lasts_until_its_last_copy_is_closed(path: Path) -> None:
    original = lock_file(path)
    copy = os.dup(original)
    os.close(original)
    with pytest.raises(BlockingIOError):
        lock_file(path)
    confirm_lock(copy)

    os.close(copy)
    assert not is_locked(path)


def test_a_missing_file_is_created_only_on_request(path: Path) -> None:
    assert not is_locked(path)
    with pytest.raises(FileNotFoundError):
        lock_file(path, flags=0)


def test_a_waiter_gets_the_lock_after_its_release(path: Path) -> None:
    with ThreadPoolExecutor(1) as pool, open(lock_file(path), "wb") as first:
        second = pool.submit(lock_file, path, wait=True)
        with pytest.raises(TimeoutError):
            second.result(0.7)
        first.close()

    with open(second.result(), "wb"):
        assert is_locked(path)


def test_a_kill_releases_the_locks(path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout.readline().strip() == b"locked"
        assert is_locked(path)
        with pytest.raises(BlockingIOError), lock_folder(path.parent):
            pass
        holder.kill()

    with lock_folder(path.parent):
        assert not is_locked(path)


def test_a_locked_folder_stays_empty_and_keeps_its_lock_when_renamed(tmp_path: Path) -> None:
    hidden, final = tmp_path / "hidden", tmp_path / "final"
    hidden.mkdir()
    with lock_folder(hidden):
        rename_path(hidden, final)

        assert list(tmp_path.rglob("*")) == [final]
        with pytest.raises(BlockingIOError), lock_folder(final):
            pass


def test_a_private_folder_outlasts_the_creation_of_another() -> None:
    first = PrivateFolder()
    PrivateFolder().remove()
    assert first.path.exists()

    first.remove()
    assert not first.path.exists()


@pytest.mark.skipif(sys.platform == "win32", reason="no earlier release runs on Windows")
def test_the_locks_of_earlier_releases_keep_ours_out(path: Path) -> None:
    import fcntl

    path.touch()
    descriptors = [os.open(locked, os.O_RDONLY) for locked in (path, path.parent)]
    for descriptor in descriptors:
        fcntl.flock(descriptor, fcntl.LOCK_EX)

    with pytest.raises(BlockingIOError):
        lock_file(path)
    with pytest.raises(BlockingIOError), lock_folder(path.parent):
        pass
    for descriptor in descriptors:
        os.close(descriptor)

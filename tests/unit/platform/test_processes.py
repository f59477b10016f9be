"""What `swarm.platform.processes` promises on every system."""

import os
import socket
import sys
from pathlib import Path
from subprocess import PIPE, Popen
from types import SimpleNamespace

import psutil
import pytest

from swarm.platform import processes
from swarm.platform.files import read_at, write_all
from swarm.platform.locks import is_locked, lock_file
from swarm.platform.memory import make_shared_fd
from swarm.platform.program import Program
from swarm.platform.sockets import wait_for_pipe
from tests.unit.platform.child import command

LIMIT_S = 60
POSIX_ONLY = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no process groups")


def has_family_ended(parent: Popen[bytes]) -> bool:
    """All descendants share the parent's output, which therefore ends with the last of them."""
    return wait_for_pipe(parent.stdout.fileno(), LIMIT_S) and parent.stdout.read() == b""


def test_a_child_inherits_a_lock_memory_and_a_socket_and_stops_cleanly(tmp_path: Path) -> None:
    lock = lock_file(tmp_path / "lock")
    shared = make_shared_fd()
    write_all(shared, memoryview(b"base"), 0)
    ours, theirs = socket.socketpair()
    argv = command("node", lock, shared, theirs.fileno())
    program = Program(argv, stdout=PIPE, files=[lock, shared], sockets=[theirs.fileno()])

    with ours, processes.start_child(program) as child:
        os.close(lock)
        theirs.close()
        try:
            assert ours.recv(10) == b"ready"
            if sys.platform != "win32":  # Under Wine, the child's console has copies of its handles until it ends.
                assert ours.recv(10) == b""
            assert read_at(shared, 4, 0) == b"BASE"
            assert is_locked(tmp_path / "lock")
        finally:
            child.terminate()
            os.close(shared)
        assert child.stdout.read().decode() == "Łódź 日本"
        assert ours.recv(10) == b""

    assert child.returncode == 0
    assert not is_locked(tmp_path / "lock")


def test_a_child_inherits_nothing_else(tmp_path: Path) -> None:
    lock = lock_file(tmp_path / "lock")
    with processes.start_child(Program(command("idle"), stdin=PIPE)) as child:
        os.close(lock)
        assert not is_locked(tmp_path / "lock")
        child.kill()


def test_a_request_to_stop_is_not_lost_while_the_child_starts() -> None:
    with processes.start_child(Program(command("idle"), stdin=PIPE)) as child:
        child.terminate()

        assert child.wait(LIMIT_S) == processes.TERMINATED_CODE


def test_writing_to_a_killed_child_is_a_broken_pipe() -> None:
    child = processes.start_child(Program(command("idle"), stdin=PIPE))
    child.kill()

    assert processes.signal_name(child.wait(LIMIT_S)) == "SIGKILL"
    with pytest.raises(BrokenPipeError), child.stdin:
        child.stdin.write(bytes(2**20))


def test_a_missing_program_is_an_os_error(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        processes.start_detached(Program([str(tmp_path / "missing")]))


@pytest.mark.parametrize(
    "role",
    [
        "parent_of_detached",
        pytest.param("parent_of_tied", marks=pytest.mark.skipif(sys.platform == "darwin", reason="macOS cannot do it")),
        pytest.param("parent_of_watched", marks=POSIX_ONLY),
    ],
)
def test_a_child_ends_with_its_killed_parent(role: str) -> None:
    with Popen(command(role), stdin=PIPE, stdout=PIPE) as parent:
        assert parent.stdout.readline().strip() == b"ready"
        assert not wait_for_pipe(parent.stdout.fileno(), 0)
        parent.kill()

        assert has_family_ended(parent)


@POSIX_ONLY
def test_on_macos_no_watchdog_remains_after_its_child(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.platform.posix.processes.sys", SimpleNamespace(platform="darwin"))
    with processes.start_detached(Program(["cat"], stdin=PIPE)) as child:
        watchdog = psutil.Process(os.getpgid(child.pid))

    assert child.returncode == 0
    assert psutil.wait_procs([watchdog], LIMIT_S) == ([watchdog], [])


def test_killing_a_group_ends_its_descendants() -> None:
    with processes.start_group(Program(command("parent_of_plain"), stdout=PIPE)) as leader:
        assert leader.stdout.readline().strip() == b"ready"
        processes.kill_group(leader)

        assert has_family_ended(leader)
    assert leader.returncode == processes.KILLED_CODE

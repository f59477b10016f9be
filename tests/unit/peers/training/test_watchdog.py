"""How a peer's supervisor watches its trainer: no process blocks on a full pipe, and only a stuck trainer is ended.

`Peer` is the supervisor. It tells a slow trainer from a stuck one by a `ProgressMonitor`, which looks at the growth of
the trainer's files and, on request, at its use of the CPU.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock, patch

import psutil
import pytest

from peers.data.handover import TrainerData
from peers.running import supervisor
from peers.running.supervisor import EXPORT_LIMIT_S, EXPORT_QUIET_S, OUTPUT, Peer
from peers.running.trainer_launch import TrainerLaunch
from peers.training import process_watch
from peers.training.process_watch import MAX_STDERR_BYTES, ProgressMonitor, StderrTail
from swarm import events
from swarm.node.lifecycle.config import NodeConfig

WRITE_INTERVAL_S = 20.0


@pytest.fixture(params=sorted({False, process_watch._LISTS_CHILDREN}))
def any_kernel(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test as on a kernel that does not list a process's children, and on one that does, if this one can."""
    monkeypatch.setattr(process_watch, "_LISTS_CHILDREN", request.param)


@dataclass
class Clock:
    now_s: float = 1000.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """The supervisor's time, which passes only when the test moves it."""
    clock = Clock()
    monkeypatch.setattr(supervisor, "process_s", lambda: clock.now_s)
    monkeypatch.setattr(process_watch, "process_s", lambda: clock.now_s)
    return clock


def make_peer(folder: Path, on_event: Callable[[events.Stamped], None] = lambda _: None, **launch: Any) -> Peer:
    """Return a supervisor that has not started any process."""
    trainer = TrainerLaunch(data_files=TrainerData(trained=()), data=folder, **launch)
    return Peer(NodeConfig(join=(), state=str(folder)), trainer, on_event)


def test_verbose_process_does_not_block_and_its_stderr_tail_is_kept() -> None:
    program = "import sys; sys.stderr.write('x' * 1_000_000 + '\\nno such optimizer\\n')"
    process = subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE)
    assert process.stderr is not None

    reader = StderrTail(process.stderr)

    assert process.wait(timeout=60) == 0
    tail = reader.after_end(60)
    assert tail.endswith(b"x\nno such optimizer\n")
    assert len(tail) == MAX_STDERR_BYTES


class ExportingTrainer:
    """A stand-in for a trainer's process that never ends. It appends to a file a number of times, and then hangs."""

    def __init__(self, clock: Clock, path: Path, writes: int) -> None:
        self._clock = clock
        self._path = path
        self._writes_left = writes
        self.waited_s = 0.0

    def wait(self, timeout: float) -> int:
        self._clock.now_s += WRITE_INTERVAL_S
        self.waited_s += WRITE_INTERVAL_S
        if self._writes_left:
            self._writes_left -= 1
            with self._path.open("ab") as file:
                file.write(b"piece")
        raise subprocess.TimeoutExpired("trainer", timeout)


@pytest.mark.parametrize(
    ("file_name", "writes", "expected_wait_s"),
    [
        # The supervisor gives up at its first look after the quiet time has passed.
        ("shared-base/model.safetensors", 30, 30 * WRITE_INTERVAL_S + EXPORT_QUIET_S + WRITE_INTERVAL_S),
        ("shared-base/model.safetensors", 10**6, EXPORT_LIMIT_S),
        # What the trainer prints is no progress.
        (OUTPUT, 30, EXPORT_QUIET_S + WRITE_INTERVAL_S),
    ],
    ids=["hangs in the end", "never ends", "only prints"],
)
def test_export_is_ended_when_it_stops_making_progress(
    file_name: str, writes: int, expected_wait_s: float, tmp_path: Path, clock: Clock
) -> None:
    path = tmp_path / file_name
    path.parent.mkdir(exist_ok=True)
    peer = make_peer(tmp_path, command=["script"])
    peer._trainer_activity = ProgressMonitor(pid=0, folders=[tmp_path], ignored=tmp_path / OUTPUT)
    trainer = ExportingTrainer(clock, path, writes)

    peer._await_export(cast("subprocess.Popen[bytes]", trainer))

    assert trainer.waited_s == expected_wait_s


def test_second_ctrl_c_ends_at_once_but_a_duplicated_signal_does_not(tmp_path: Path, clock: Clock) -> None:
    peer = make_peer(tmp_path)

    # The program `timeout` signals a process and then its whole group. The node still gets time to leave the run.
    peer.stop()
    peer.stop()
    assert not peer._is_node_overdue(since_asked_s=0.1)

    clock.now_s += 2.0
    peer.stop()
    assert peer._is_node_overdue(since_asked_s=2.1)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.usefixtures("any_kernel")
def test_cpu_use_counts_as_progress_only_when_requested(tmp_path: Path, clock: Clock) -> None:
    # As with a sandboxed trainer, the work is done by a child of the watched process.
    shell = subprocess.Popen(["sh", "-c", f"{sys.executable} -c 'while True: pass' & wait"])
    try:
        monitor = ProgressMonitor(shell.pid, folders=[tmp_path], ignored=tmp_path / OUTPUT)
        monitor.quiet_s(counts_work=True)  # takes the first reading
        cpu_before_s = process_watch.cpu_s(shell.pid)
        while process_watch.cpu_s(shell.pid) == cpu_before_s:
            pass

        clock.now_s += 5.0
        assert monitor.quiet_s(counts_work=True) == 0.0

        monitor.quiet_s(counts_work=False)
        clock.now_s += 5.0
        assert monitor.quiet_s(counts_work=False) == 5.0
    finally:
        for child in psutil.Process(shell.pid).children(recursive=True):
            child.kill()
        shell.wait()


@pytest.mark.usefixtures("any_kernel")
def test_a_foreign_process_that_is_hidden_does_not_hide_our_own(monkeypatch: pytest.MonkeyPatch) -> None:
    real_open = open

    def open_unless_of_parent(path: Any, *arguments: Any, **options: Any) -> object:
        if str(path).startswith(f"/proc/{os.getppid()}/"):
            raise PermissionError(path)
        return real_open(path, *arguments, **options)

    monkeypatch.setattr("builtins.open", open_unless_of_parent)

    assert process_watch.cpu_s(os.getpid()) > 0


# The shell's child plays a program that is stuck in a driver: it outlives the shell, until its input is closed.
OUTLIVES_ITS_LAUNCHER = ("sh", "-c", "exec 3<&0; cat <&3 & echo started; wait")


@pytest.mark.parametrize("launcher_survives", [False, True])
def test_a_trainer_that_survives_sigkill_is_given_up_with_the_remedy(
    launcher_survives: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_watch, "_KILL_TIMEOUT_S", 0.05)
    reported: list[events.Stamped] = []
    peer = make_peer(tmp_path, on_event=reported.append)

    with subprocess.Popen(OUTLIVES_ITS_LAUNCHER, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as launcher:
        assert launcher.stdout is not None
        assert launcher.stdout.readline() == b"started\n"
        peer._early_trainer = launcher
        with patch.object(launcher, "kill", Mock() if launcher_survives else launcher.kill):
            peer.abandon()
            peer._kill_trainer(launcher)  # a second attempt, which must not warn again

    assert [stamped.event for stamped in reported] == [supervisor.TRAINER_SURVIVES]


def test_a_trainer_that_dies_is_waited_for() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as trainer:
        has_ended = process_watch.kill_sandboxed(trainer)

        assert has_ended
        assert trainer.returncode == -signal.SIGKILL

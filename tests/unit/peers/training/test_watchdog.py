"""The supervisor's watchdog: no process blocks on a full pipe, and a trainer that makes progress is not killed."""

import os
import subprocess
import sys
from pathlib import Path
from typing import cast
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


@pytest.fixture(params=sorted({False, process_watch._LISTS_CHILDREN}))
def any_kernel(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not every kernel lists a process's children."""
    monkeypatch.setattr(process_watch, "_LISTS_CHILDREN", request.param)


def test_verbose_process_does_not_block_and_its_stderr_tail_is_kept() -> None:
    talk = "import sys; sys.stderr.write('x' * 1_000_000 + '\\nno such optimizer\\n')"
    process = subprocess.Popen([sys.executable, "-c", talk], stderr=subprocess.PIPE)
    assert process.stderr is not None
    words = StderrTail(process.stderr)
    assert process.wait(60) == 0
    said = words.after_end(60)
    assert said.endswith(b"x\nno such optimizer\n")
    assert len(said) == MAX_STDERR_BYTES


def peer_in(folder: Path, *command: str) -> Peer:
    training = TrainerLaunch(data_files=TrainerData(trained=()), data=folder, command=command)
    return Peer(NodeConfig(join=(), state=str(folder)), training, lambda _: None)


class Clock:
    """Time that passes only while a caller waits for the trainer."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 1000.0
        for module in (supervisor, process_watch):
            monkeypatch.setattr(module, "process_s", lambda: self.now_s)


class Exporting:
    """A trainer that writes a given number of pieces of its Shared Base, one every 20 seconds, and then hangs."""

    def __init__(self, clock: Clock, file: Path, pieces: int) -> None:
        self._clock = clock
        self._file = file
        self._left = pieces
        self.waited_s = 0.0

    def wait(self, timeout: float) -> int:
        self._clock.now_s += 20.0
        self.waited_s += 20.0
        if self._left:
            self._left -= 1
            with self._file.open("ab") as file:
                file.write(b"piece")
        raise subprocess.TimeoutExpired("trainer", timeout)


@pytest.mark.parametrize(
    ("name", "pieces", "waited_s"),
    [
        ("shared-base/model.safetensors", 30, 600.0 + EXPORT_QUIET_S + 20.0),
        ("shared-base/model.safetensors", 10**6, EXPORT_LIMIT_S),
        (OUTPUT, 30, EXPORT_QUIET_S + 20.0),
    ],
    ids=["hangs in the end", "never ends", "only prints"],
)
def test_export_is_ended_when_it_stops_making_progress(
    name: str, pieces: int, waited_s: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Clock(monkeypatch)
    (tmp_path / name).parent.mkdir(exist_ok=True)
    peer = Peer(
        NodeConfig(join=(), state=str(tmp_path)),
        TrainerLaunch(data_files=TrainerData(trained=()), data=tmp_path, command=["script"]),
        lambda _: None,
    )
    peer._trainer_activity = ProgressMonitor(0, tmp_path, OUTPUT)
    trainer = Exporting(clock, tmp_path / name, pieces)
    peer._await_export(cast("subprocess.Popen[bytes]", trainer))
    assert trainer.waited_s == waited_s


def test_second_ctrl_c_ends_at_once_but_a_duplicated_signal_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Clock(monkeypatch)
    peer = Peer(
        NodeConfig(join=(), state=str(tmp_path)),
        TrainerLaunch(data_files=TrainerData(trained=()), data=tmp_path),
        lambda _: None,
    )
    peer.stop()
    peer.stop()  # as `timeout` signals a process and then its group
    assert not peer._is_node_overdue(0.1)
    clock.now_s += 2.0
    peer.stop()
    assert peer._is_node_overdue(2.1)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.usefixtures("any_kernel")
def test_cpu_use_counts_as_progress_only_when_requested(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock(monkeypatch)
    busy = subprocess.Popen(["sh", "-c", f"{sys.executable} -c 'while True: pass' & wait"])
    try:
        movement = ProgressMonitor(busy.pid, tmp_path, OUTPUT)
        movement.quiet_s(counts_work=True)
        seen = process_watch.cpu_s(busy.pid)
        while process_watch.cpu_s(busy.pid) == seen:
            pass
        clock.now_s += 5.0
        assert movement.quiet_s(counts_work=True) == 0.0
        movement.quiet_s(counts_work=False)
        clock.now_s += 5.0
        assert movement.quiet_s(counts_work=False) == 5.0
    finally:
        for child in psutil.Process(busy.pid).children(recursive=True):
            child.kill()
        busy.wait()


@pytest.mark.usefixtures("any_kernel")
def test_a_foreign_process_that_is_hidden_does_not_hide_our_own(monkeypatch: pytest.MonkeyPatch) -> None:
    plain = open

    def hiding(path: object, *more: object, **named: object) -> object:
        if str(path).startswith(f"/proc/{os.getppid()}/"):
            raise PermissionError(path)
        return plain(path, *more, **named)

    monkeypatch.setattr("builtins.open", hiding)
    assert process_watch.cpu_s(os.getpid()) > 0


# The shell's child plays a program that is stuck in a driver: it outlives the shell, until its input is closed.
OUTLIVES_ITS_LAUNCHER = ("sh", "-c", "exec 3<&0; cat <&3 & echo started; wait")


@pytest.mark.parametrize("launcher_survives", [False, True])
def test_a_trainer_that_survives_sigkill_is_given_up_with_the_remedy(
    launcher_survives: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_watch, "_KILL_TIMEOUT_S", 0.05)
    seen: list[events.Stamped] = []
    training = TrainerLaunch(data_files=TrainerData(trained=()), data=tmp_path)
    peer = Peer(NodeConfig(join=(), state=str(tmp_path)), training, seen.append)
    with subprocess.Popen(OUTLIVES_ITS_LAUNCHER, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as stuck:
        assert stuck.stdout is not None
        assert stuck.stdout.readline() == b"started\n"
        peer._early_trainer = stuck
        with patch.object(stuck, "kill", Mock() if launcher_survives else stuck.kill):
            peer.abandon()
            peer._kill_trainer(stuck)  # a second time, which neither waits nor warns
    assert [stamped.event for stamped in seen] == [supervisor.TRAINER_SURVIVES]


def test_a_trainer_that_dies_is_waited_for() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as trainer:
        assert process_watch.kill_sandboxed(trainer)
        assert trainer.returncode == -9

"""The Windows service runs its peer, restarts it, logs it and stops it. These tests run on every system.

Only schtasks is imitated. The task's script and its loop are real, and on Windows so is the task's command line.
"""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from xml.etree import ElementTree

import pytest

from peers.running import service_loop, service_managers
from peers.running.service_managers import TaskScheduler
from swarm.errors import StateError
from swarm.platform.files import user_id

PEER = """
import os, pathlib, signal, sys, time
import swarm.platform.processes

if not os.path.exists("has-failed"):
    pathlib.Path("has-failed").touch()
    sys.exit("the first start fails")
signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped in order"))
print("running with", sys.argv[1], os.environ["SETTING"], flush=True)
while not os.path.exists("finished"):
    time.sleep(0.05)
"""
AWKWARD = 'a "b" %PATH% & 日本\\'


class Schtasks:
    """Stands in for the program, with one task."""

    def __init__(self) -> None:
        self.task: ElementTree.Element | None = None
        self.processes: list[subprocess.Popen[bytes]] = []

    def __call__(self, _program: str, action: str, *options: str) -> str:
        if action == "/Create":
            self.task = ElementTree.parse(options[options.index("/XML") + 1]).getroot()
        elif self.task is None:
            return "no such task"
        elif action == "/Delete":
            self.task = None
        elif action == "/Run":
            self.start()
        return ""

    def setting(self, path: str) -> str | None:
        assert self.task is not None
        return self.task.findtext(f".//{path}", namespaces={"": "*"})

    def start(self) -> subprocess.Popen[bytes]:
        arguments = self.setting("Arguments")
        if sys.platform == "win32":
            process = subprocess.Popen(f"{self.setting('Command')} {arguments}")
        else:
            process = subprocess.Popen(["sh", "-c", f'exec "$0" {arguments}', sys.executable])
        self.processes.append(process)
        return process


@pytest.fixture
def state(tmp_path: Path) -> Path:
    folder = tmp_path / "Łódź & 日本's"
    folder.mkdir()
    (folder / service_loop.LOG_NAME).touch()
    return folder


@pytest.fixture
def schtasks(monkeypatch: pytest.MonkeyPatch) -> Schtasks:
    schtasks = Schtasks()
    monkeypatch.setattr(service_managers, "_try_command", schtasks)
    return schtasks


@pytest.fixture
def manager(state: Path, schtasks: Schtasks, monkeypatch: pytest.MonkeyPatch) -> Iterator[TaskScheduler]:
    monkeypatch.setenv("HOME", str(state))
    monkeypatch.setenv("USERPROFILE", str(state))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.setattr(service_managers, "RESTART_S", 0)
    manager = TaskScheduler()
    manager.file.parent.mkdir(parents=True)
    manager.file.write_bytes(manager.definition([sys.executable, "-c", PEER, AWKWARD], {"SETTING": "Łódź"}, state))
    yield manager
    manager.stop()
    for process in schtasks.processes:
        process.wait()


def read_log(state: Path) -> str:
    return (state / service_loop.LOG_NAME).read_text(encoding="utf-8")


def wait_until(condition: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


def test_peer_is_restarted_logged_and_stopped_in_order(manager: TaskScheduler, schtasks: Schtasks, state: Path) -> None:
    manager.enable()
    wait_until(lambda: "running" in read_log(state))
    assert manager.state() == state
    assert schtasks.start().wait() == 0, "a second instance ends by itself"
    assert manager.is_active()

    manager.disable()

    ended = "the peer has ended with code 1"
    expected = ["the first start fails", ended, f"running with {AWKWARD} Łódź", "stopped in order", ended]
    assert read_log(state).splitlines() == expected
    assert schtasks.task is None
    assert list(manager.file.parent.iterdir()) == [manager.file]


def test_service_ignores_an_old_stop_request_and_ends_with_its_run(manager: TaskScheduler, state: Path) -> None:
    manager.file.with_suffix(service_loop.STOP_SUFFIX).touch()
    (state / "has-failed").touch()
    (state / "finished").touch()
    (state / service_loop.LOG_NAME).write_bytes(bytes(service_loop.MAX_LOG_BYTES))

    with (state / service_loop.LOG_NAME).open("rb"):  # A reader must not keep the full log from being rotated.
        service_loop.keep_running(manager.file)

    assert read_log(state).splitlines() == [f"running with {AWKWARD} Łódź", "the peer has ended with code 0"]
    assert (state / "service.log.1").stat().st_size == service_loop.MAX_LOG_BYTES


@pytest.fixture
def never_starts(schtasks: Schtasks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schtasks, "start", lambda: None)
    monkeypatch.setattr(service_managers, "_TASK_START_S", 0)


@pytest.mark.usefixtures("never_starts")
def test_task_needs_no_administrator_and_has_no_limits(manager: TaskScheduler, schtasks: Schtasks) -> None:
    with pytest.raises(StateError, match="installed, but has not started"):
        manager.enable()

    expected = {
        "LogonTrigger/UserId": str(user_id()),
        "LogonType": "InteractiveToken",
        "RunLevel": "LeastPrivilege",
        "ExecutionTimeLimit": "PT0S",
        "DisallowStartIfOnBatteries": "false",
        "StopIfGoingOnBatteries": "false",
    }
    assert {path: schtasks.setting(path) for path in expected} == expected


def test_a_refused_task_names_the_remedy_and_can_be_removed(
    manager: TaskScheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_managers, "_try_command", lambda *_: "Access is denied")
    with pytest.raises(StateError, match=r"Access is denied.*tapestry join"):
        manager.enable()

    manager.disable()

    assert list(manager.file.parent.iterdir()) == [manager.file]

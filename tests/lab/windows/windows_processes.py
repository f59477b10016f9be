"""A peer's processes on Windows: how they start, what they print, how they are stopped, and what they refuse."""

import asyncio
import json
import subprocess
import sys
import time
import venv
from collections.abc import Callable
from pathlib import Path
from subprocess import PIPE

import pytest

from peers.machine.accelerator import Device
from peers.machine.sandbox_level import AllowedLevels, choose_level
from swarm.errors import PolicyError
from swarm.platform.loop import run_loop
from swarm.platform.processes import start_child
from swarm.platform.program import Program
from tests.lab.ecosystem.stand_in import StandIn
from tests.lab.windows import session_events
from tests.unit.node.sinks.metrics_node import MetricsNode

LIMIT_S = 120
CPU = Device(kind="cpu", name="processor", memory_bytes=2**33, precisions=())
SLOW_TO_STOP = """
import threading, time
from swarm.node.lifecycle.signals import stop_on_signals
from swarm.platform.session import hang_up_at_session_end

stop = threading.Event()
stop_on_signals(stop.set)
with hang_up_at_session_end(print):
    print("ready", flush=True)
    while not stop.is_set():
        time.sleep(0.05)
    time.sleep(0.5)
print("saved", flush=True)
"""
WITHOUT_CONSOLE = """
import json, pathlib, subprocess, sys
from peers.cli import open_standard_streams
from swarm.platform.processes import start_child
from swarm.platform.program import Program
from swarm.platform.streams import prepare_standard_streams

open_standard_streams()
prepare_standard_streams()
print("Łódź 日本", flush=True)
assert not sys.stdout.isatty()

report = '''
import json, os, sys, win32console
print(json.dumps([os.getpid(), sys.executable, win32console.GetConsoleCP(), win32console.GetConsoleWindow()]))
'''
child = start_child(Program([sys.executable, "-c", report], stdout=subprocess.PIPE))
pathlib.Path(sys.argv[1]).write_text(json.dumps([child.pid, *json.load(child.stdout)]))
"""


def tapestry(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "peers", *arguments]
    return subprocess.run(command, capture_output=True, encoding="utf-8", timeout=LIMIT_S, check=False)


@pytest.mark.parametrize(
    ("send", "output"),
    [
        (session_events.press_ctrl_c, [b"saved"]),
        (session_events.close_console, [b"5.0", b"saved"]),
        (session_events.sign_out, [b"5.0", b"saved"]),
    ],
)
def test_a_process_gets_time_to_stop(send: Callable[[int], None], output: list[bytes]) -> None:
    with start_child(Program([sys.executable, "-c", SLOW_TO_STOP], stdout=PIPE)) as child:
        assert child.stdout.readline().strip() == b"ready"
        while not session_events.windows_of(child.pid):
            time.sleep(0.05)
        send(child.pid)
        if send is session_events.sign_out:
            child.kill()

        assert child.stdout.read().split() == output


def test_pythonw_of_a_virtual_environment_starts_the_real_python_without_a_window(tmp_path: Path) -> None:
    environment = tmp_path / "Łódź 日本"
    venv.create(environment)
    # The tests may themselves run in a virtual environment, whose packages no option of `venv` passes on.
    folders = [path for path in sys.path if path.endswith("site-packages")]
    lines = [f"import site; site.addsitedir({folder!a})" for folder in folders]
    (environment / "Lib/site-packages/outer.pth").write_text("\n".join(lines), encoding="ascii")
    report = tmp_path / "report.json"

    command = [environment / "Scripts/pythonw.exe", "-c", WITHOUT_CONSOLE, report]
    subprocess.run(command, creationflags=subprocess.DETACHED_PROCESS, timeout=LIMIT_S, check=True)

    started_pid, own_pid, executable, console_code_page, console_window = json.loads(report.read_bytes())
    assert started_pid == own_pid
    assert Path(executable) == environment / "Scripts/python.exe"
    assert console_code_page
    assert not console_window


def test_the_metrics_process_reports_a_round(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_API_KEY", "0" * 40)

    async def report(service: StandIn) -> None:
        async with MetricsNode(service.address, tmp_path) as node, asyncio.timeout(LIMIT_S):
            node.commit_round(1)
            while not (service.history() or node.notes):  # noqa: ASYNC110 - the server has no event
                await asyncio.sleep(0.05)
        assert node.notes == []

    with StandIn() as service:
        run_loop(report(service))

    assert [row["round"] for row in service.history()] == [1]


def test_redirected_output_is_utf8(tmp_path: Path) -> None:
    assert "Łódź 日本" in tapestry("status", "--state", tmp_path / "Łódź 日本").stderr


def test_a_tilde_is_the_home_folder() -> None:
    assert str(Path.home() / "missing") in tapestry("status", "--state", r"~\missing").stderr


@pytest.mark.parametrize("command", ["bootstrap", "build", "demo", "bench wan"])
def test_a_command_that_cannot_work_points_to_wsl(command: str) -> None:
    result = tapestry(*command.split())

    assert result.returncode == 1
    (line,) = result.stderr.splitlines()
    assert "inside WSL2" in line


def test_open_text_needs_no_sandbox() -> None:
    assert choose_level(CPU, 1, AllowedLevels(is_open=True), ()).level == "none"


def test_private_text_is_refused_with_a_pointer_to_wsl() -> None:
    with pytest.raises(PolicyError, match="inside WSL2"):
        choose_level(CPU, 1, AllowedLevels(is_open=False), ())

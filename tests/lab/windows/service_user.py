"""A volunteer installs the service, plays a game, pauses the peer and removes it. It runs under Wine.

python -m tests.lab.windows.service_user INVITE STATE
"""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree

import psutil
import win32api
import win32con
import win32gui

from peers.running.service_managers import TaskScheduler
from peers.running.totals import Totals

TAPESTRY = (sys.executable, "-m", "peers")
_LIMIT_S = 600.0


def seconds_until(condition: Callable[[], object]) -> float:
    began_s = time.monotonic()
    while not condition():
        assert time.monotonic() - began_s < _LIMIT_S
        win32gui.PumpWaitingMessages()
        time.sleep(0.25)
    return round(time.monotonic() - began_s, 1)


def type_command(*arguments: str) -> str:
    output = subprocess.check_output([*TAPESTRY, *arguments], encoding="utf-8")
    print(ascii(output), file=sys.stderr, flush=True)
    return output


def install(invite: str, state: Path) -> psutil.Popen:
    """Install the service, and start its task's command, which Wine's Task Scheduler does not do."""
    task_file = TaskScheduler().file.with_suffix(".xml")
    options = ("--yes", "--machine", "shared", "--state", state)
    command = subprocess.Popen([*TAPESTRY, "service", "install", invite, *options], stdout=sys.stderr)
    seconds_until(lambda: task_file.exists() or command.poll() is not None)

    task = ElementTree.parse(task_file)
    loop = psutil.Popen(f"{task.findtext('.//{*}Command')} {task.findtext('.//{*}Arguments')}")
    assert command.wait() == 0
    return loop


def trainers_of(loop: psutil.Process) -> list[psutil.Process]:
    descendants = loop.children(recursive=True)
    processes = [process for process in psutil.process_iter(["cmdline"]) if process in descendants]
    return [process for process in processes if "peers.training" in " ".join(process.info["cmdline"] or ())]


def open_game() -> int:
    width = win32api.GetSystemMetrics(win32con.SM_CXSCREEN)
    height = win32api.GetSystemMetrics(win32con.SM_CYSCREEN)
    style = win32con.WS_POPUP | win32con.WS_VISIBLE
    window = win32gui.CreateWindow("STATIC", "game", style, 0, 0, width, height, 0, 0, 0, None)
    win32gui.SetForegroundWindow(window)
    return window


def main(invite: str, state: Path) -> None:
    if TaskScheduler().state():  # An interrupted lab has left it.
        type_command("service", "remove", "--keep")
    loop = install(invite, state)
    seconds_until(lambda: Totals(state).contribution.rounds)
    assert trainers_of(loop)

    game = open_game()
    to_free_s = seconds_until(lambda: not trainers_of(loop))
    status_in_game = type_command("status")
    win32gui.DestroyWindow(game)
    to_return_s = seconds_until(lambda: trainers_of(loop))

    type_command("pause", "--state", str(state))
    status_in_pause = type_command("status")
    processes = [loop, *loop.children(recursive=True)]
    type_command("service", "remove", "--keep")
    _, remaining = psutil.wait_procs(processes, 10)

    bars = {
        "the trainer ends within ten seconds": to_free_s <= 10,
        "status names the game": "python.exe was in full screen" in status_in_game,
        "status names the pause": "paused" in status_in_pause,
        "the peer stops in order": (state / "service.log").read_bytes().endswith(b"code 75\n"),
        "no process remains": not remaining,
    }
    print(json.dumps({"seconds_to_free": to_free_s, "seconds_to_return": to_return_s, "bars": bars}))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))

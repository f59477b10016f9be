"""The children that `test_processes.py` starts. The first argument names a function, which gets the others."""

import asyncio
import mmap
import os
import signal
import subprocess
import sys
from types import SimpleNamespace

from swarm.platform import machine, processes
from swarm.platform.locks import confirm_lock
from swarm.platform.loop import run_loop
from swarm.platform.program import Program

SLEEPER = (sys.executable, "-S", "-c", "import time; print('ready', flush=True); time.sleep(120)")


def command(role: str, *arguments: int) -> list[str]:
    return [sys.executable, "-P", __file__, role, *map(str, arguments)]


def idle() -> None:
    input()


def node(lock: int, shared: int, control: int) -> None:
    """Use the system as a node does, until it is asked to stop."""
    processes.ignore_terminal_signals()
    processes.hang_up()
    machine.tune_allocator(2**20, 2**20)
    machine.schedule_as_batch()
    confirm_lock(processes.inherited_file(lock))
    pages = mmap.mmap(processes.inherited_file(shared), 4)
    pages[:] = pages[:].upper()

    async def serve() -> None:
        stop = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
        with processes.inherited_socket(control) as connection:
            connection.sendall(b"ready")
        await stop.wait()

    run_loop(serve())
    print("Łódź 日本", end="")


def parent_of_detached() -> None:
    processes.start_detached(Program(SLEEPER, stdout=1))
    input()


def parent_of_watched() -> None:
    """Start a detached child as macOS does, and press Ctrl+C."""
    from swarm.platform.posix import processes as posix

    posix.sys = SimpleNamespace(platform="darwin")
    os.setpgid(0, 0)  # like a terminal's foreground job
    signal.signal(signal.SIGINT, lambda *_: None)  # Unlike SIG_IGN, a handler is not inherited.
    echo = processes.start_detached(Program(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    os.killpg(0, signal.SIGINT)
    assert echo.communicate(b"alive")[0] == b"alive"
    parent_of_detached()


def parent_of_plain() -> None:
    subprocess.run(SLEEPER, stdout=1, check=False)


def parent_of_tied() -> None:
    subprocess.run(command("tied", os.getpid()), stdin=0, stdout=1, check=False)


def tied(parent_pid: int) -> None:
    processes.die_with_parent(parent_pid)
    print("ready", flush=True)
    input()


if __name__ == "__main__":
    globals()[sys.argv[1]](*map(int, sys.argv[2:]))

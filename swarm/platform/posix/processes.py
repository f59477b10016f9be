"""Processes on Linux and macOS. Only Linux's kernel can tie a process to its parent."""

import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable

from swarm.platform.libc import set_parent_death_signal
from swarm.platform.program import Confine, Program

assert sys.platform != "win32"

HANG_UP = signal.SIGHUP
"""The signal that a process gets when its terminal is closed."""
KILLED_CODE = -signal.SIGKILL
"""The return code of a child after `kill`."""
TERMINATED_CODE = -signal.SIGTERM
"""The return code of a child that had no handler for `terminate`."""
_WATCHDOG = ("/bin/sh", "-c", "read line; kill -s KILL 0")
"""Kills its process group when its standard input ends."""


def start_child(program: Program, confine: Confine | None = None) -> subprocess.Popen[bytes]:
    """Start a child that may share this process's terminal. It should call `die_with_parent`."""
    return _start(program, before_exec=confine)


def start_detached(program: Program) -> subprocess.Popen[bytes]:
    """Start a child that Ctrl+C does not reach, and that is killed when its parent ends."""
    if sys.platform == "linux":
        return _start(program, before_exec=tie_to_parent())
    return _start_with_watchdog(program)


def _start_with_watchdog(program: Program) -> subprocess.Popen[bytes]:
    """Start a child in a new process group, beside a shell that kills the group when this process or the child ends.

    Unlike a child's process id, the shell's own group cannot have passed to another program by then.
    """
    watchdog = _start(Program(_WATCHDOG, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL), group=0)
    try:
        child = _start(program, group=watchdog.pid)
    except BaseException:
        watchdog.communicate()
        raise

    def end_watchdog_after_child() -> None:
        child.wait()
        watchdog.communicate()

    threading.Thread(target=end_watchdog_after_child, daemon=True).start()
    return child


def start_group(program: Program) -> subprocess.Popen[bytes]:
    """Start a child that `kill_group` can end together with its descendants."""
    return _start(program, group=0)


def kill_group(leader: subprocess.Popen[bytes]) -> None:
    """Kill a child from `start_group`, and its descendants."""
    os.killpg(leader.pid, signal.SIGKILL)


def _start(
    program: Program, *, before_exec: Callable[[], None] | None = None, group: int | None = None
) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        program.argv,
        stdin=program.stdin,
        stdout=program.stdout,
        stderr=program.stderr,
        env=program.env,
        cwd=program.cwd,
        pass_fds=(*program.files, *program.sockets),
        preexec_fn=before_exec,
        process_group=group,
    )


def tie_to_parent() -> Callable[[], None] | None:
    """Return a `preexec_fn` for `Popen` that detaches the child from the terminal and kills it when its parent ends.

    This works only on Linux, so the result is None elsewhere.
    """
    if sys.platform != "linux":
        return None

    def prepare() -> None:
        os.setsid()
        set_parent_death_signal()

    return prepare


def signal_name(code: int) -> str:
    """Return the name of what has ended a child with this negative return code."""
    return signal.Signals(-code).name


def inherited_file(number: int) -> int:
    """Return this process's descriptor for one in its parent's `Program.files`. -1 stands for none in both."""
    return number


def inherited_socket(number: int) -> socket.socket:
    """Take over a socket from the parent's `Program.sockets`."""
    return socket.socket(fileno=number)


def die_with_parent(parent_pid: int) -> None:
    """Have this process killed when its parent ends, and exit at once if the parent has ended already."""
    set_parent_death_signal()
    if os.getppid() != parent_pid:
        os._exit(1)


def hang_up() -> None:
    """Send `HANG_UP` to this process."""
    os.kill(os.getpid(), HANG_UP)

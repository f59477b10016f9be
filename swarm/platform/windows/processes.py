"""Processes on Windows.

Each child gets a *job object*, which contains its descendants too, and kills them all when the parent's handle closes.

One process cannot send SIGTERM to another. The parent therefore sets a named event, on which a thread in the child
waits in order to raise that signal. Nothing here relies on a child's process id, because the python.exe of a virtual
environment only starts the real interpreter as another process.
"""

import errno
import json
import msvcrt
import os
import secrets
import signal
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from functools import cache
from typing import Any, cast

import psutil
import win32api
import win32con
import win32event
import win32job

from swarm.platform.program import Confine, Program
from swarm.platform.windows.errors import os_errors

assert sys.platform == "win32"

HANG_UP = signal.SIGBREAK
# Windows has no return codes for signals, so these are the ones that POSIX shells report.
KILLED_CODE = 137
TERMINATED_CODE = 143

_STOP_VARIABLE = "TAPESTRY_STOP_EVENT"
_HANDLES_VARIABLE = "TAPESTRY_FILE_HANDLES"
_DEFAULT_SECURITY: Any = None
_CHILDREN: set[subprocess.Popen[bytes]] = set()
"""Keeps running children from being garbage-collected, which would close their jobs and so kill them."""


class _Child(subprocess.Popen[bytes]):
    """A process in a job of its own, for which `terminate` is a request and `kill` includes its descendants."""

    def __init__(self, program: Program, creation_flags: int) -> None:
        stop_name = f"tapestry-stop-{secrets.token_hex(16)}"
        with os_errors():
            self._job = _create_job()
            self._stop_event = win32event.CreateEvent(_DEFAULT_SECURITY, False, False, stop_name)

        file_handles = {number: msvcrt.get_osfhandle(number) for number in program.files}
        handles = [*file_handles.values(), *program.sockets]
        environment = dict(os.environ if program.env is None else program.env)
        environment[_STOP_VARIABLE] = stop_name
        environment[_HANDLES_VARIABLE] = json.dumps(file_handles)
        environment["PYTHONIOENCODING"] = "utf-8"  # Pipes would otherwise get a legacy code page.

        with ExitStack() as stack:
            for handle in handles:
                os.set_handle_inheritable(handle, True)
                stack.callback(os.set_handle_inheritable, handle, False)
            super().__init__(
                program.argv,
                stdin=program.stdin,
                stdout=program.stdout,
                stderr=program.stderr,
                env=environment,
                cwd=program.cwd,
                startupinfo=subprocess.STARTUPINFO(lpAttributeList={"handle_list": handles}),
                # It must be in its job before it can start processes of its own.
                creationflags=creation_flags | win32con.CREATE_SUSPENDED,
            )
        self._resume_in_job()

    def _resume_in_job(self) -> None:
        try:
            with os_errors():
                process = win32api.OpenProcess(win32con.PROCESS_SET_QUOTA | win32con.PROCESS_TERMINATE, False, self.pid)
                win32job.AssignProcessToJobObject(self._job, process)
            psutil.Process(self.pid).resume()
        except BaseException:
            with self:
                super().kill()
            raise

    def terminate(self) -> None:
        with os_errors():
            win32event.SetEvent(self._stop_event)

    def kill(self) -> None:
        with os_errors():
            win32job.TerminateJobObject(self._job, KILLED_CODE)


def _create_job() -> int:
    job = cast(int, win32job.CreateJobObject(_DEFAULT_SECURITY, ""))
    limits = win32job.QueryInformationJobObject(job, win32job.JobObjectExtendedLimitInformation)
    limits["BasicLimitInformation"]["LimitFlags"] |= win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
    win32job.SetInformationJobObject(job, win32job.JobObjectExtendedLimitInformation, limits)
    return job


def _start(program: Program, creation_flags: int) -> subprocess.Popen[bytes]:
    ended = [child for child in list(_CHILDREN) if child.poll() is not None]
    _CHILDREN.difference_update(ended)
    child = _Child(program, creation_flags)
    _CHILDREN.add(child)
    return child


def start_child(program: Program, confine: Confine | None = None) -> subprocess.Popen[bytes]:
    if confine is not None:
        raise OSError(errno.EOPNOTSUPP, "Windows cannot confine a process")
    return _start(program, 0)


def start_detached(program: Program) -> subprocess.Popen[bytes]:
    return _start(program, subprocess.CREATE_NEW_PROCESS_GROUP)


start_group = start_detached


def kill_group(leader: subprocess.Popen[bytes]) -> None:
    leader.kill()


@cache
def inherited_file(number: int) -> int:
    """A child inherits handles, but not the descriptors that the C runtime has given them."""
    if number < 0:
        return number
    handles = json.loads(os.environ[_HANDLES_VARIABLE])
    return msvcrt.open_osfhandle(handles[str(number)], os.O_NOINHERIT)


def inherited_socket(number: int) -> socket.socket:
    try:
        return socket.socket(fileno=number)
    except OSError as error:
        if error.errno != errno.ENOTSOCK:
            raise
    # Wine does not recognise an inherited handle as a socket, but it can duplicate one.
    duplicate = socket.dup(number)
    win32api.CloseHandle(number)
    return socket.socket(fileno=duplicate)


def die_with_parent(parent_pid: int) -> None:
    """This also covers a process that was not started in a job."""
    try:
        with os_errors():
            parent = win32api.OpenProcess(win32con.SYNCHRONIZE, False, parent_pid)
    except OSError:
        os._exit(1)

    def exit_after_parent(limit_ms: int) -> None:
        if win32event.WaitForSingleObject(parent, limit_ms) == win32event.WAIT_OBJECT_0:
            os._exit(1)

    exit_after_parent(0)
    threading.Thread(target=exit_after_parent, args=(win32event.INFINITE,), daemon=True).start()


def hang_up() -> None:
    signal.raise_signal(HANG_UP)


def _relay_stop_requests(event_name: str) -> None:
    """Raise SIGTERM whenever the parent calls `terminate`, even if it did so before this thread began."""
    with suppress(OSError), os_errors():  # Without the event, the parent has ended.
        event = win32event.OpenEvent(win32con.SYNCHRONIZE, False, event_name)
        while True:
            win32event.WaitForSingleObject(event, win32event.INFINITE)
            if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
                os._exit(TERMINATED_CODE)
            signal.raise_signal(signal.SIGTERM)


# `import swarm` gets here. The variable is removed, so that this process's own children do not take its requests.
if _STOP_VARIABLE in os.environ:
    threading.Thread(target=_relay_stop_requests, args=(os.environ.pop(_STOP_VARIABLE),), daemon=True).start()

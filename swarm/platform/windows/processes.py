"""Processes on Windows.

Each child gets a *job object*, which contains its descendants too, and kills them all when the parent's handle closes.

One process cannot send SIGTERM to another. The parent therefore sets a named event, on which a thread in the child
waits in order to raise that signal.

Each child also gets an invisible console. Windows kills all processes of a console that is closed, so the parent could
not stop children that shared its own. Without any console, a window would open for each program that a child starts.
"""

import errno
import io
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
from pathlib import Path
from typing import IO, Any, cast

import psutil
import win32api
import win32con
import win32event
import win32job

from swarm.platform.program import Confine, Program
from swarm.platform.windows.errors import os_errors
from swarm.platform.windows.streams import InterruptiblePipe, RedirectedFile

assert sys.platform == "win32"

HANG_UP = signal.SIGBREAK
# Windows has no return codes for signals, so these are the ones that `subprocess` reports on POSIX.
KILLED_CODE = -9
TERMINATED_CODE = -15

_STOP_VARIABLE = "TAPESTRY_STOP_EVENT"
_HANDLES_VARIABLE = "TAPESTRY_FILE_HANDLES"
_DEFAULT_SECURITY: Any = None
_CHILDREN: set[subprocess.Popen[bytes]] = set()
"""Keeps running children from being garbage-collected, which would close their jobs and so kill them."""


class _Child(subprocess.Popen[bytes]):
    """A process in a job of its own, for which `terminate` is a request and `kill` includes its descendants."""

    def __init__(self, program: Program) -> None:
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
        environment["PYTHONUTF8"] = "1"  # So would the files that libraries open.

        executable, *arguments = program.argv
        if executable == sys.executable:
            # The python.exe of a virtual environment only starts the real one. It would hide that process's id and keep
            # its handles open, so we bypass it in the way that `multiprocessing` does.
            executable = _with_console(cast(Any, sys)._base_executable)
            environment["__PYVENV_LAUNCHER__"] = _with_console(sys.executable)

        with ExitStack() as stack:
            for handle in handles:
                os.set_handle_inheritable(handle, True)
                stack.callback(os.set_handle_inheritable, handle, False)
            super().__init__(
                [executable, *arguments],
                stdin=program.stdin,
                stdout=program.stdout,
                stderr=program.stderr,
                env=environment,
                cwd=program.cwd,
                startupinfo=subprocess.STARTUPINFO(lpAttributeList={"handle_list": handles}),
                # It must be in its job before it can start processes of its own.
                creationflags=subprocess.CREATE_NO_WINDOW | win32con.CREATE_SUSPENDED,
            )
        self._resume_in_job()

        if self.stdin is not None:
            self.stdin = io.BufferedWriter(RedirectedFile(_take_descriptor(self.stdin), "w"))
        if self.stdout is not None:
            self.stdout = io.BufferedReader(InterruptiblePipe(_take_descriptor(self.stdout)))

    @property
    def returncode(self) -> int | None:
        """The exit code as a signed number, which is negative after a kill or a crash, as it is on POSIX."""
        code = self._unsigned_code
        return None if code is None else int.from_bytes(code.to_bytes(4), signed=True)

    @returncode.setter
    def returncode(self, code: int | None) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self._unsigned_code = code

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


def _with_console(interpreter: str) -> str:
    """Return python.exe in place of pythonw.exe, which never gets a console."""
    path = Path(interpreter)
    return str(path.with_name("python.exe")) if path.name.lower() == "pythonw.exe" else interpreter


def _take_descriptor(pipe: IO[bytes]) -> int:
    with pipe:
        return os.dup(pipe.fileno())


def _create_job() -> int:
    job = cast(int, win32job.CreateJobObject(_DEFAULT_SECURITY, ""))
    limits = win32job.QueryInformationJobObject(job, win32job.JobObjectExtendedLimitInformation)
    limits["BasicLimitInformation"]["LimitFlags"] |= win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
    win32job.SetInformationJobObject(job, win32job.JobObjectExtendedLimitInformation, limits)
    return job


def start_detached(program: Program) -> subprocess.Popen[bytes]:
    ended = [child for child in list(_CHILDREN) if child.poll() is not None]
    _CHILDREN.difference_update(ended)
    child = _Child(program)
    _CHILDREN.add(child)
    return child


def start_child(program: Program, confine: Confine | None = None) -> subprocess.Popen[bytes]:
    if confine is not None:
        raise OSError(errno.EOPNOTSUPP, "Windows cannot confine a process")
    return start_detached(program)


start_group = start_detached


def kill_group(leader: subprocess.Popen[bytes]) -> None:
    leader.kill()


def signal_name(code: int) -> str:
    """A crash has a status in place of a signal, such as 0xC0000005 for an access violation."""
    names = {KILLED_CODE: "SIGKILL", TERMINATED_CODE: "SIGTERM"}
    return names.get(code, f"status 0x{code % 2**32:08X}")


@cache
def inherited_file(number: int) -> int:
    """A child inherits handles, but not the descriptors that the C runtime has given them."""
    if number < 0:
        return number
    handles = json.loads(os.environ[_HANDLES_VARIABLE])
    return msvcrt.open_osfhandle(handles[str(number)], os.O_NOINHERIT)


def inherited_socket(number: int) -> socket.socket:
    connection = _adopt_socket(number)
    # A socket pair is a TCP connection here, which would hold short messages back.
    with suppress(OSError):  # The other end may be closed already.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _adopt_socket(number: int) -> socket.socket:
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

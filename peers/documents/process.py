"""Starts, watches and reuses the parser process (`worker.py`), so that a parser's crash or hang costs one document.

The process inherits its parent's sandbox, if that has one. It is no sandbox itself.
"""

import atexit
import io
import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, cast

import msgspec
import psutil

from peers.documents import messages
from peers.documents.limits import SAVE_AS_TEXT, ParserLimits, out_of_memory
from swarm.errors import TapestryError
from swarm.platform.processes import KILLED_CODE, signal_name, start_child
from swarm.platform.program import Program
from swarm.platform.sockets import wait_for_pipe

COMMAND = (sys.executable, "-P", str(Path(__file__).with_name("__main__.py")))
"""-P keeps this folder off the module path, where `html` and `encodings` would hide Python's own modules."""
_ENVIRONMENT = {
    "PYTHONHASHSEED": "0",  # the text must not depend on the order of a set
    "OPENBLAS_NUM_THREADS": "1",  # each thread of numpy would reserve memory
}
_POLL_S = 0.05
_MAX_REUSED_BYTES = 2**28
"""A process that still holds more memory after a file is replaced, so that the next file has the whole limit."""
_REINSTALL = "install Tapestry again"

Outcome = messages.Parsed | messages.Refused


class _EndedError(Exception):
    """The parser process has ended, or has to be ended. The message is the cause."""


class ParserProcess:
    """One parser process, which reads one file at a time."""

    def __init__(self) -> None:
        """Start the process. Raises TapestryError."""
        # Linux kills the process when the thread that started it ends, so it gets a thread that lives just as long.
        self._starter = ThreadPoolExecutor(1, "parser process")
        program = Program(
            [*COMMAND, str(os.getpid())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # a library's messages may quote the content
            env=os.environ | _ENVIRONMENT,
        )
        try:
            self._process = self._starter.submit(start_child, program).result()
        except OSError as error:
            self._starter.shutdown()
            raise TapestryError(f"the process that reads documents cannot be started: {error.strerror}") from None

        self._requests = cast(BinaryIO, self._process.stdin)
        self._replies = cast(BinaryIO, self._process.stdout)
        self._unbuffered_replies = io.FileIO(self._replies.fileno(), closefd=False)
        self._statistics: psutil.Process | None = None
        with suppress(psutil.Error, OSError):  # the system may hide processes
            self._statistics = psutil.Process(self._process.pid)
        self._limits = ParserLimits()
        self._started = messages.Started(self._limits.base_s)
        self._first_cpu_s: float | None = None
        """The process's processor time at the first check since `_started`."""
        self._is_between_files = True

    def open(self, request: messages.Open) -> bool:
        """Begin with a file. Return False if the process has ended before it accepted that."""
        self._limits = request.limits
        self._is_between_files = False
        self._first_cpu_s = None
        try:
            self._send(request)
            reply = self._receive()
        except _EndedError:
            return False
        assert isinstance(reply, messages.Started)
        self._note_start(reply)
        return True

    def outcomes(self, file: BinaryIO) -> Generator[Outcome]:
        """Yield the outcome of each document of the open file. If the process ends, the last one says why.

        Raises:
            TapestryError: a parser is not installed, or `file` is a download that fails.
            OSError: `file` cannot be read.
        """
        try:
            while True:
                reply = self._next_result(file)
                if isinstance(reply, messages.Finished):
                    break
                try:
                    yield reply
                except GeneratorExit:
                    with suppress(_EndedError):
                        self._send(messages.Close())
                        self._is_between_files = True
                    raise
                self._send(messages.Continue())
            self._is_between_files = True
        except _EndedError as error:
            self.close()
            yield messages.Refused(str(error), self._started.mail, may_differ=True)

    @property
    def is_reusable(self) -> bool:
        return self._is_between_files and self._memory_bytes() <= _MAX_REUSED_BYTES

    def close(self) -> None:
        """End the process."""
        self._process.kill()
        self._process.wait()
        self._starter.shutdown(wait=False)
        with suppress(BrokenPipeError):  # of a request that it has not read
            self._requests.close()
        self._replies.close()

    def _next_result(self, file: BinaryIO) -> Outcome | messages.Finished:
        """Serve the process until it has a result."""
        while True:
            reply = self._receive()
            match reply:
                case messages.Started():
                    self._note_start(reply)
                case messages.ReadBlock():
                    file.seek(reply.offset)
                    self._send(messages.Block(file.read(messages.BLOCK_BYTES)))
                    self._check_memory()
                    self._check_time()
                case messages.MissingLibrary():
                    raise TapestryError(f"documents cannot be read, because {reply.name} does not load: {_REINSTALL}")
                case _:
                    return reply

    def _send(self, request: messages.Request) -> None:
        try:
            messages.send(self._requests, request)
        except BrokenPipeError:
            raise _EndedError(self._explain_exit()) from None

    def _receive(self) -> messages.Reply:
        try:
            return messages.receive_reply(partial(messages.read_exactly, self._read_into))
        except EOFError:
            raise _EndedError(self._explain_exit()) from None
        except msgspec.DecodeError:
            raise _EndedError(_crashed("an invalid reply")) from None

    def _read_into(self, buffer: memoryview) -> int:
        """Read from the process, and enforce its limits while it is silent."""
        last_cpu_s = None
        # This counts polls instead of reading a clock, which would also count a suspend.
        blocked_s = 0.0
        while not wait_for_pipe(self._replies.fileno(), _POLL_S):
            self._check_memory()
            self._check_time()
            cpu_s = self._cpu_s()
            is_blocked = cpu_s is not None and cpu_s == last_cpu_s
            blocked_s = blocked_s + _POLL_S if is_blocked else 0.0
            last_cpu_s = cpu_s
            if blocked_s > self._limits.blocked_s:
                cause = f"its parser did nothing for {self._limits.blocked_s:g} seconds, which is the limit"
                raise _EndedError(f"{cause}: try again, or save its text as .txt")
        return self._unbuffered_replies.readinto(buffer)

    def _note_start(self, started: messages.Started) -> None:
        self._started = started
        self._first_cpu_s = None

    def _check_time(self) -> None:
        """Enforce the limit on processor time on Windows, where the process has no timer with which to end itself."""
        cpu_s = self._cpu_s() if sys.platform == "win32" else None
        if cpu_s is None:
            return
        if self._first_cpu_s is None:
            self._first_cpu_s = cpu_s
        if cpu_s - self._first_cpu_s > self._started.limit_s:
            raise _EndedError(_out_of_time(self._started.limit_s))

    def _check_memory(self) -> None:
        if self._memory_bytes() > self._limits.memory_bytes:
            raise _EndedError(out_of_memory(self._limits))

    def _memory_bytes(self) -> int:
        with suppress(psutil.Error, OSError):
            if self._statistics is not None:
                return self._statistics.memory_info().rss
        return 0

    def _cpu_s(self) -> float | None:
        with suppress(psutil.Error, OSError):
            if self._statistics is not None:
                times = self._statistics.cpu_times()
                return times.user + times.system
        return None

    def _explain_exit(self) -> str:
        """Return why the process, which has closed its pipes, has ended."""
        code = self._process.wait()
        if sys.platform != "win32" and code == -signal.SIGPROF:
            return _out_of_time(self._started.limit_s)
        if code == KILLED_CODE:
            return "its parser was killed, perhaps because the machine ran out of memory: try again"
        if code < 0:
            name = signal_name(code) if sys.platform == "win32" else signal.strsignal(-code)
            return _crashed(name or f"signal {-code}")
        return _crashed(f"exit code {code}")


def _out_of_time(limit_s: float) -> str:
    limit = f"{limit_s:.4g} seconds of processor time"
    return f"one of its parts takes more than {limit}, the limit for its size: {SAVE_AS_TEXT}"


def _crashed(detail: str) -> str:
    return f"it crashes its parser ({detail}): save it again with another program, or move it out of the folder"


_idle_processes = defaultdict[int, list[ParserProcess]](list)
"""The processes that wait for a file, by their parent's id, because a fork must not use those that it inherits."""


def parse_file(file: BinaryIO, request: messages.Open) -> Generator[Outcome]:
    """Yield a file's outcomes as `ParserProcess.outcomes` does. Files that are open together get a process each."""
    process = _take_idle_process(request) or _start_process(request)
    try:
        with closing(process.outcomes(file)) as outcomes:
            yield from outcomes
    finally:
        if process.is_reusable:
            _idle_processes[os.getpid()].append(process)
        else:
            process.close()


def _take_idle_process(request: messages.Open) -> ParserProcess | None:
    """Return a process that has accepted the request, or None if there is none or it has exited for lack of work."""
    try:
        process = _idle_processes[os.getpid()].pop()
    except IndexError:
        return None
    return process if _open_or_close(process, request) else None


def _start_process(request: messages.Open) -> ParserProcess:
    process = ParserProcess()
    if not _open_or_close(process, request):
        raise TapestryError(f"the process that reads documents ends at its start: free some memory, or {_REINSTALL}")
    return process


def _open_or_close(process: ParserProcess, request: messages.Open) -> bool:
    is_open = False
    try:
        is_open = process.open(request)
    finally:
        if not is_open:
            process.close()
    return is_open


@atexit.register
def close_idle_processes() -> None:
    """End the parser processes that wait for a file."""
    for process in _idle_processes.pop(os.getpid(), ()):
        process.close()

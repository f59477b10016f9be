"""Starts, watches and reuses the parser process (`worker.py`), so that a parser's crash or hang costs one document.

The process inherits its parent's sandbox, if that has one. One that loads LibreOffice also confines itself
(`office.py`), and is not used for other formats.
"""

import atexit
import io
import os
import signal
import subprocess
import sys
import tempfile
import threading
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
from peers.documents.linked_sheets import read_sheet
from swarm.errors import TapestryError
from swarm.platform.files import remove_tree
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
_LIBREOFFICE_BYTES = 2**28
"""What a process may hold besides, if it has loaded LibreOffice."""
_IDLE_CPU_S = 0.025
"""A process that has used no more than this is doing nothing. The timers of a stuck LibreOffice still use a little."""
_REINSTALL = "install Tapestry again"

Outcome = messages.Parsed | messages.Refused
_this_thread = threading.local()


def abandon_when(event: threading.Event) -> None:
    """Make this thread stop parsing, with a TapestryError, once the event is set."""
    _this_thread.abandoned = event


class _EndedError(Exception):
    """The parser process has ended, or has to be ended. The message is the cause."""


class ParserProcess:
    """One parser process, which reads one file at a time."""

    def __init__(self, *, converts: bool = False) -> None:
        """Start the process. One that `converts` gets a temporary folder for LibreOffice. Raises TapestryError."""
        self.converts = converts
        self.has_crashed = False
        self._scratch = tempfile.mkdtemp(prefix="tapestry-office-") if converts else ""
        # Linux kills the process when the thread that started it ends, so it gets a thread that lives just as long.
        self._starter = ThreadPoolExecutor(1, "parser process")
        program = Program(
            [*COMMAND, str(os.getpid())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # a library's messages may quote the content
            env=os.environ | _ENVIRONMENT | ({"TMPDIR": self._scratch} if converts else {}),
        )
        try:
            self._process = self._starter.submit(start_child, program).result()
        except OSError as error:
            self._starter.shutdown()
            self._remove_scratch()
            raise TapestryError(f"the process that reads documents cannot be started: {error.strerror}") from None

        self._requests = cast(BinaryIO, self._process.stdin)
        self._replies = cast(BinaryIO, self._process.stdout)
        self._unbuffered_replies = io.FileIO(self._replies.fileno(), closefd=False)
        self._statistics: psutil.Process | None = None
        with suppress(psutil.Error, OSError):  # the system may hide processes
            self._statistics = psutil.Process(self._process.pid)
        self._limits = ParserLimits()
        self._data_folder = ""
        self._started = messages.Started(self._limits.base_s)
        self._first_cpu_s: float | None = None
        """The process's processor time at the first check since `_started`."""
        self._is_between_files = True

    def open(self, request: messages.Open) -> bool:
        """Begin with a file. Return False if the process has ended before it accepted that."""
        self._limits = request.limits
        self._data_folder = os.fsdecode(request.data_folder)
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
        limit_bytes = _MAX_REUSED_BYTES + (_LIBREOFFICE_BYTES if self.converts else 0)
        return self._is_between_files and self._memory_bytes() <= limit_bytes

    def close(self) -> None:
        """End the process."""
        self._process.kill()
        self._process.wait()
        self._starter.shutdown(wait=False)
        with suppress(BrokenPipeError):  # of a request that it has not read
            self._requests.close()
        self._replies.close()
        self._remove_scratch()

    def _remove_scratch(self) -> None:
        if self._scratch:
            remove_tree(Path(self._scratch), ignore_errors=True)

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
                    self._check_limits()
                case messages.ReadSheet():
                    link = os.fsdecode(reply.path)
                    sheet = read_sheet(Path(self._data_folder), link) if self._data_folder else None
                    self._send(messages.LinkedSheet(sheet))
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
            self._check_limits()
            cpu_s = self._cpu_s()
            if cpu_s is not None and last_cpu_s is not None and cpu_s - last_cpu_s < _IDLE_CPU_S:
                blocked_s += _POLL_S
            else:
                blocked_s = 0.0
                last_cpu_s = cpu_s
            if blocked_s > self._limits.blocked_s:
                cause = f"its parser did nothing for {self._limits.blocked_s:g} seconds, which is the limit"
                raise _EndedError(f"{cause}: try again, or save its text as .txt")
        return self._unbuffered_replies.readinto(buffer)

    def _note_start(self, started: messages.Started) -> None:
        self._started = started
        self._first_cpu_s = None

    def _check_limits(self) -> None:
        abandoned: threading.Event | None = getattr(_this_thread, "abandoned", None)
        if abandoned is not None and abandoned.is_set():
            raise TapestryError("the document is no longer needed")
        if self._memory_bytes() > self._limits.memory_bytes:
            raise _EndedError(out_of_memory(self._limits))
        self._check_time()

    def _check_time(self) -> None:
        """Enforce the limit on processor time on Windows, where the process has no timer with which to end itself."""
        cpu_s = self._cpu_s() if sys.platform == "win32" else None
        if cpu_s is None:
            return
        if self._first_cpu_s is None:
            self._first_cpu_s = cpu_s
        if cpu_s - self._first_cpu_s > self._started.limit_s:
            raise _EndedError(_out_of_time(self._started.limit_s))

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
        self.has_crashed = True
        if code < 0:
            name = signal_name(code) if sys.platform == "win32" else signal.strsignal(-code)
            return _crashed(name or f"signal {-code}")
        return _crashed(f"exit code {code}")


def _out_of_time(limit_s: float) -> str:
    limit = f"{limit_s:.4g} seconds of processor time"
    return f"one of its parts takes more than {limit}, the limit for its size: {SAVE_AS_TEXT}"


def _crashed(detail: str) -> str:
    return f"it crashes its parser ({detail}): save it again with another program, or move it out of the folder"


_idle_processes = defaultdict[tuple[int, bool], list[ParserProcess]](list)
"""The processes that wait for a file, by their parent's id and by whether they convert. A fork must not use those that
it inherits."""


def parse_file(file: BinaryIO, request: messages.Open) -> Generator[Outcome]:
    """Yield a file's outcomes as `ParserProcess.outcomes` does. Files that are open together get a process each."""
    process = _take_idle_process(request)
    if process is not None and request.file_format.is_converted:
        # LibreOffice may crash on a sound file because of an earlier one, such as slides after a spreadsheet.
        outcomes = list(_outcomes_of(process, file))
        if not process.has_crashed:
            yield from outcomes
            return
        process = None
    yield from _outcomes_of(process or _start_process(request), file)


def _outcomes_of(process: ParserProcess, file: BinaryIO) -> Generator[Outcome]:
    try:
        with closing(process.outcomes(file)) as outcomes:
            yield from outcomes
    finally:
        if process.is_reusable:
            _idle_processes[os.getpid(), process.converts].append(process)
        else:
            process.close()


def _take_idle_process(request: messages.Open) -> ParserProcess | None:
    """Return a process that has accepted the request, or None if there is none or it has exited for lack of work."""
    try:
        process = _idle_processes[os.getpid(), request.file_format.is_converted].pop()
    except IndexError:
        return None
    return process if _open_or_close(process, request) else None


def _start_process(request: messages.Open) -> ParserProcess:
    process = ParserProcess(converts=request.file_format.is_converted)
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
def close_idle_processes(keep: int = 0) -> None:
    """End the parser processes that wait for a file, except for `keep` of each kind."""
    for converts in (False, True):
        processes = _idle_processes[os.getpid(), converts]
        while len(processes) > keep:
            processes.pop().close()

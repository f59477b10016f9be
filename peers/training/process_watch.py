"""Watches a trainer's processes from the outside: their error output, their progress, and their end.

The supervisor uses these tools for a whole trainer, and `launcher.py` for each of a trainer's processes. This module
imports quickly.
"""

import os
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import IO

import psutil

from swarm.clock import pause_s, process_s

_KILL_TIMEOUT_S = 10.0
_KILL_POLL_S = 0.02
_READ_BYTES = 65_536
_LISTS_CHILDREN = os.access("/proc/thread-self/children", os.R_OK)
"""Whether the kernel lists each thread's child processes."""
MAX_STDERR_BYTES = 65_536


class StderrTail:
    """Keeps the end of a process's standard error. It reads all the time, since a full pipe would stop the process."""

    def __init__(self, pipe: IO[bytes], log_fd: int | None = None) -> None:
        """Start reading. All output is also written to `log_fd`, which the caller may close at any time."""
        self._pipe = pipe
        self._log_fd = None if log_fd is None else os.dup(log_fd)
        self._tail = bytearray()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def after_end(self, limit_s: float = 1.0) -> bytes:
        """Return the last output of a process that has ended. The wait is limited, as a child may hold the pipe."""
        self._reader.join(limit_s)
        return bytes(self._tail)

    def _read(self) -> None:
        with self._pipe:
            while data := os.read(self._pipe.fileno(), _READ_BYTES):
                self._tail = (self._tail + data)[-MAX_STDERR_BYTES:]
                if self._log_fd is not None:
                    with suppress(OSError):  # On a full disk, losing output is better than stopping the process.
                        os.write(self._log_fd, data)
        if self._log_fd is not None:
            os.close(self._log_fd)


class ProgressMonitor:
    """Notes when a trainer last made progress, by using a processor or by writing into its folders."""

    def __init__(self, pid: int, folders: Sequence[Path], ignored: Path) -> None:
        """`ignored` is the file that takes the trainer's output, which is not progress."""
        self._pid = pid
        self._folders = folders
        self._ignored = ignored
        self._last_reading: tuple[float, int] | None = None
        self._progress_at_s = process_s()

    def quiet_s(self, *, counts_work: bool) -> float:
        """Return the seconds since the last progress. Unless `counts_work` is set, only files count as progress."""
        used_cpu_s = cpu_s(self._pid) if counts_work else 0
        reading = (used_cpu_s, self._written_bytes())
        if reading != self._last_reading:
            self._last_reading = reading
            self._progress_at_s = process_s()
        return process_s() - self._progress_at_s

    def _written_bytes(self) -> int:
        total = 0
        for folder, _, names in chain.from_iterable(map(os.walk, self._folders)):
            for name in names:
                path = Path(folder, name)
                if path != self._ignored:
                    with suppress(OSError):  # removed meanwhile
                        total += path.lstat().st_size
        return total


def cpu_s(pid: int) -> float:
    """Return the processor time of a process and all its descendants, or 0 where the system does not reveal it."""
    used_s = 0.0
    for process_id in _process_tree(pid):
        with suppress(psutil.Error, OSError):
            used_s += sum(psutil.Process(process_id).cpu_times()[:2])  # user and system
    return used_s


def kill_sandboxed(launcher: subprocess.Popen[bytes]) -> bool:
    """Kill a sandbox, and wait a limited time until its memory is free.

    Returns:
        Whether all its processes have ended. One that is stuck in a driver survives SIGKILL.
    """
    # The program inside dies only after its launcher, so it is watched too.
    descendants = _process_tree(launcher.pid)[1:] if launcher.poll() is None else []
    deadline_s = process_s() + _KILL_TIMEOUT_S
    launcher.kill()
    while launcher.poll() is None or any(_is_alive(pid) for pid in descendants):
        if process_s() >= deadline_s:
            return False
        pause_s(_KILL_POLL_S)
    return True


def _is_alive(pid: int) -> bool:
    try:
        process = psutil.Process(pid)
        # Linux calls a process a zombie once its first thread has ended, although another may still be in a driver.
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
    except psutil.Error, OSError:
        return False


def _children(pid: int) -> set[int]:
    children: set[int] = set()
    with suppress(OSError):  # the process or a thread may end meanwhile
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                children.update(map(int, (thread / "children").read_text(encoding="utf-8").split()))
    return children


def _process_tree(pid: int) -> list[int]:
    """Return `pid` followed by its descendants. Both loops search breadth first, by extending the list they walk."""
    tree = [pid]
    if _LISTS_CHILDREN:  # scanning all of a large host's processes, for each rank and second, would take a core
        for parent in tree:
            tree += _children(parent).difference(tree)
        return tree

    if sys.platform == "win32":  # the scan below would list all processes once for each of them
        with suppress(psutil.Error, OSError):
            tree += [child.pid for child in psutil.Process(pid).children(recursive=True)]
        return tree

    with suppress(OSError):
        # `Process.children` would fail as a whole where /proc hides other users' processes (hidepid=1).
        parent_of = {process.pid: process.info["ppid"] for process in psutil.process_iter(["ppid"])}
        for parent in tree:
            parent_of.pop(parent, None)
            tree += [child for child in parent_of if parent_of[child] == parent]
    return tree

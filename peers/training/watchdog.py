"""Watches a trainer from outside: its last error output, and whether it still makes progress."""

import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import IO

import psutil

from swarm.clock import process_s

_READ_BYTES = 65_536
MOST_WORDS_BYTES = 65_536


class LastWords:
    """Keeps the end of a process's standard error. It reads all the time, since a full pipe would stop the process."""

    def __init__(self, pipe: IO[bytes]) -> None:
        self._pipe = pipe
        self._kept = bytearray()
        self._reading = threading.Thread(target=self._read, daemon=True)
        self._reading.start()

    def after_end(self, limit_s: float = 1.0) -> bytes:
        """The last output, after the process has ended. Waits a limited time: child processes may hold the pipe."""
        self._reading.join(limit_s)
        return bytes(self._kept)

    def _read(self) -> None:
        with self._pipe:
            while data := os.read(self._pipe.fileno(), _READ_BYTES):
                self._kept = (self._kept + data)[-MOST_WORDS_BYTES:]


class Movement:
    """Notes when a trainer last made progress: it used a processor, or wrote into its scratch folder."""

    def __init__(self, pid: int, scratch: Path, ignored: str) -> None:
        """`ignored` is a file in the scratch folder that does not count: the trainer's output."""
        self._pid = pid
        self._scratch = scratch
        self._ignored = scratch / ignored
        self._seen: tuple[float, int] | None = None
        self._moved_s = process_s()

    def quiet_s(self, *, counts_work: bool) -> float:
        """Seconds without progress. `counts_work`: whether processor time counts, or only files."""
        seen = cpu_s(self._pid) if counts_work else 0, self._written_bytes()
        if seen != self._seen:
            self._seen, self._moved_s = seen, process_s()
        return process_s() - self._moved_s

    def _written_bytes(self) -> int:
        total = 0
        for folder, _, names in os.walk(self._scratch):
            for name in names:
                path = Path(folder, name)
                try:
                    total += 0 if path == self._ignored else path.lstat().st_size
                except OSError:
                    continue  # removed meanwhile
        return total


def cpu_s(pid: int) -> float:
    """Processor time of a process and all its descendants; 0 where the system does not tell."""
    used_s, family = 0.0, [pid]
    with suppress(OSError):
        # Not `Process.children`: it fails as a whole where /proc hides other users' processes (hidepid=1).
        parents = {each.pid: each.info["ppid"] for each in psutil.process_iter(["ppid"])}
        for member in family:
            parents.pop(member, None)
            family += [child for child, parent in parents.items() if parent == member]
            with suppress(psutil.Error):
                used_s += sum(psutil.Process(member).cpu_times()[:2])  # user and system
    return used_s

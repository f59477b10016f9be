"""Measures one command with all its processes: the peak of anonymous and shared memory, writes and processor time."""

import os
import threading
from contextlib import suppress
from pathlib import Path

import msgspec

from tests.processes.commands import command_line, descendants

_EVERY_S = 0.1
_PARTS = {
    "swarm.node": "node",
    "peers.training.trainer": "trainer",
    "p2pd": "p2pd",
    "peers.tools.build.worker": "worker",
}
_BLOCK_BYTES = 512


class Used(msgspec.Struct, kw_only=True):
    """The resources that a command has used, as of the last sample."""

    peak_bytes: int = 0
    """RssAnon of all processes, and their shared memory once."""
    peak_by_stage: dict[str, int] = {}
    anonymous_by_process: dict[str, int] = {}
    """Each process's own peak. They need not have come at the same time."""
    shared_bytes: int = 0
    written_bytes: int = 0
    cpu_s: float = 0.0


class Watch:
    """Samples a process and all its descendants in a background thread, until `end` is called."""

    def __init__(self, pid: int, stage: str) -> None:
        self.used = Used()
        self.stage = stage
        self._pid = pid
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._keep_looking, daemon=True)
        self._thread.start()

    def end(self) -> None:
        self._ended.set()
        self._thread.join()

    def _keep_looking(self) -> None:
        while not self._ended.wait(_EVERY_S):
            with suppress(OSError, KeyError):  # a process has ended in the middle of the look
                self._look([self._pid, *descendants(self._pid)])

    def _look(self, pids: list[int]) -> None:
        used = self.used
        statuses = {pid: _fields(pid, "status") for pid in pids}
        anonymous = {pid: _bytes(status, "RssAnon") for pid, status in statuses.items()}
        # The pages of a memfd take memory even while no process has them mapped.
        memfds = {inode: size for pid in pids for inode, size in _memfds(pid).items()}
        shared = max(sum(memfds.values()), *(_bytes(status, "RssShmem") for status in statuses.values()))
        total = sum(anonymous.values()) + shared
        stage = self.stage
        used.peak_bytes = max(used.peak_bytes, total)
        used.peak_by_stage[stage] = max(used.peak_by_stage.get(stage, 0), total)
        used.shared_bytes = max(used.shared_bytes, shared)
        for pid, size in anonymous.items():
            argv = command_line(pid)
            name = next((name for part, name in _PARTS.items() if part in argv), "command")
            used.anonymous_by_process[name] = max(used.anonymous_by_process.get(name, 0), size)
        # Both counters of a process include those of its children that have ended.
        used.written_bytes = max(used.written_bytes, sum(int(_fields(pid, "io")["write_bytes"]) for pid in pids))
        used.cpu_s = max(used.cpu_s, round(sum(map(_cpu_s, pids)), 1))


def _fields(pid: int, name: str) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/{name}").read_text().splitlines()
    return {key: value for key, _, value in (line.partition(":") for line in lines)}


def _bytes(status: dict[str, str], name: str) -> int:
    """Return a size from /proc/PID/status in bytes, or 0 for a process that has just ended and lacks the line."""
    return 1024 * int(status.get(name, "0").split()[0])


def _memfds(pid: int) -> dict[int, int]:
    """The bytes in each memfd that a process has open, by inode."""
    sizes: dict[int, int] = {}
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if os.readlink(path).startswith("/memfd:"):
                status = path.stat()
                sizes[status.st_ino] = _BLOCK_BYTES * status.st_blocks
    return sizes


def _cpu_s(pid: int) -> float:
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")

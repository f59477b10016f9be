"""Runs a trainer of several ranks: one process for each device, inside the sandbox of this process.

    python -m peers.training.launcher LAUNCH_JSON COMMAND...

The ranks get torch's usual variables, so `init_process_group()` finds the others. They end together: when a rank dies
or hangs, this process reports which one and why, and ends the others. The supervisor watches a whole trainer with
the same means: its last error output, and whether it still makes progress. Imports nothing slow.
"""

import os
import queue
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

import msgspec
import psutil

from swarm.clock import pause_s, process_s
from swarm.diloco.ranks import BOARD_VARIABLE, WAITS
from swarm.errors import DeviceError
from swarm.net.lifeline import ignore_stop_signals
from swarm.node.lifecycle.driver_errors import reset_remedy
from swarm.node.lifecycle.spawn import describe_exit, make_shared_fd, read_cause, write_cause
from swarm.sandbox.start import CONTROL_VARIABLE, SHARED_VARIABLE

_DYING_LIMIT_S, _DYING_LOOK_S = 10.0, 0.02
_READ_BYTES = 65_536
_LISTS_CHILDREN = os.access("/proc/thread-self/children", os.R_OK)
MAX_STDERR_BYTES = 65_536
NODE_GONE = 3
"""Exit code of a trainer whose node process ended first. The node reports the cause; the trainer has nothing to add."""
HANGS_AFTER_S = 120.0
"""Seconds without any work, while the rank waits neither for another rank nor for a round."""
_NCCL_BYTES = 2**29
_LOOK_EVERY_S = 1.0
_STOPPED_S = 5.0
"""If a look comes so late, all processes were stopped with their terminal."""
_SETTLE_S = 1.0
"""Time in which other ranks may end because of the first one. They may even be seen first."""


class StderrTail:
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
                self._kept = (self._kept + data)[-MAX_STDERR_BYTES:]


class ProgressMonitor:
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
                with suppress(OSError):  # removed meanwhile
                    total += 0 if path == self._ignored else path.lstat().st_size
        return total


def cpu_s(pid: int) -> float:
    """Processor time of a process and all its descendants; 0 where the system does not tell."""
    used_s = 0.0
    for member in _family(pid):
        with suppress(psutil.Error, OSError):
            used_s += sum(psutil.Process(member).cpu_times()[:2])  # user and system
    return used_s


def kill_sandboxed(launcher: subprocess.Popen[bytes]) -> bool:
    """Kills a sandbox, and waits a limited time until its memory is free.

    Returns whether all its processes have ended. One that is stuck in a driver survives SIGKILL.
    """
    # The program inside dies only after its launcher, so it is watched too.
    descendants = _family(launcher.pid)[1:] if launcher.poll() is None else []
    until_s = process_s() + _DYING_LIMIT_S
    launcher.kill()
    while launcher.poll() is None or any(_is_alive(pid) for pid in descendants):
        if process_s() >= until_s:
            return False
        pause_s(_DYING_LOOK_S)
    return True


def _is_alive(pid: int) -> bool:
    try:
        process = psutil.Process(pid)
        # Linux calls a process a zombie once its first thread has ended, although another may still be in a driver.
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
    except (psutil.Error, OSError):
        return False


def _children(pid: int) -> set[int]:
    children: set[int] = set()
    with suppress(OSError):  # the process or a thread may end meanwhile
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                children.update(map(int, (thread / "children").read_text().split()))
    return children


def _family(pid: int) -> list[int]:
    family = [pid]
    if _LISTS_CHILDREN:  # a look at all of a large host's processes, for each rank and second, would take a core
        for member in family:
            family += _children(member).difference(family)
        return family
    with suppress(OSError):
        # Not `Process.children`: it fails as a whole where /proc hides other users' processes (hidepid=1).
        parents = {each.pid: each.info["ppid"] for each in psutil.process_iter(["ppid"])}
        for member in family:
            parents.pop(member, None)
            family += [child for child, parent in parents.items() if parent == member]
    return family


class Launch(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Passed as one JSON argument."""

    ranks: int
    threads: int
    """Processor threads of each rank."""
    control_fd: int
    """The first rank's socket to the node."""
    shared_fd: int
    file_fd: int = -1


@dataclass
class _Rank:
    number: int
    process: subprocess.Popen[bytes]
    words: StderrTail
    worked: float = 0.0
    """The last value of `cpu_s`."""
    worked_s: float = field(default_factory=process_s)

    @property
    def is_stopped(self) -> bool:
        try:
            return psutil.Process(self.process.pid).status() in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
        except (psutil.Error, OSError):
            return False


def main() -> None:
    ignore_stop_signals()
    launch = msgspec.json.decode(sys.argv[1], type=Launch)
    try:
        code = run_ranks(launch, sys.argv[2:])
    except DeviceError as error:
        write_cause(error)
        code = 1
    sys.exit(code)


def run_ranks(launch: Launch, command: Sequence[str]) -> int:
    """Runs the ranks to their end, and returns the trainer's exit code.

    Raises:
        DeviceError: a rank died or hangs.
    """
    board_fd = make_shared_fd()
    os.ftruncate(board_fd, launch.ranks)
    ended: queue.Queue[_Rank] = queue.Queue()
    port = _free_port()
    ranks = [_start(launch, number, command, port, board_fd) for number in range(launch.ranks)]
    for rank in ranks:
        threading.Thread(target=_see_end, args=(rank, ended), daemon=True).start()
    try:
        left = len(ranks)
        looked_s = process_s()
        while left:
            with suppress(queue.Empty):
                rank = ended.get(timeout=_LOOK_EVERY_S)
                left -= 1
                if rank.process.returncode != 0:
                    return _failed([rank, *_soon(ended)], launch.ranks)
                if rank.number == 0:
                    return 0  # rank 0 writes the model for all ranks: the others are not needed any more
            now_s = process_s()
            if now_s - looked_s > _STOPPED_S:
                for rank in ranks:
                    rank.worked_s = now_s
            looked_s = now_s
            if hanging := _hanging(ranks, os.pread(board_fd, launch.ranks, 0)):
                names = " and ".join(str(rank.number) for rank in hanging)
                raise DeviceError(
                    f"rank {names} of the trainer's {launch.ranks} hangs: it has done nothing for "
                    f"{HANGS_AFTER_S:.0f} s. Type the same command, and if it hangs again, {reset_remedy()}"
                )
        return 0
    finally:
        for rank in ranks:
            rank.process.kill()


def _see_end(rank: _Rank, ended: "queue.Queue[_Rank]") -> None:
    rank.process.wait()
    ended.put(rank)


def _start(launch: Launch, number: int, command: Sequence[str], port: int, board_fd: int) -> _Rank:
    is_first = number == 0
    environment = {
        "NCCL_SHM_DISABLE": str(int(not _has_shared_memory())),
        **os.environ,
        SHARED_VARIABLE: str(launch.shared_fd),
        BOARD_VARIABLE: str(board_fd),
        "RANK": str(number),
        "LOCAL_RANK": str(number),
        "WORLD_SIZE": str(launch.ranks),
        "LOCAL_WORLD_SIZE": str(launch.ranks),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "OMP_NUM_THREADS": str(launch.threads),
        # Without it gloo looks up this machine's name, which fails inside the sandbox.
        "GLOO_SOCKET_IFNAME": "lo" if sys.platform == "linux" else "lo0",
        "NCCL_SOCKET_IFNAME": "lo",
    }
    environment.pop(CONTROL_VARIABLE, None)
    if is_first:
        environment[CONTROL_VARIABLE] = str(launch.control_fd)
    inherited = (launch.shared_fd, launch.file_fd, board_fd, launch.control_fd if is_first else -1)
    process = subprocess.Popen(
        command,
        env=environment,
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        pass_fds=[each for each in inherited if each >= 0],
    )
    assert process.stderr is not None
    return _Rank(number, process, StderrTail(process.stderr))


def _has_shared_memory() -> bool:
    """Whether /dev/shm has room for NCCL, which else must use sockets. A container has only 64 MB by default."""
    try:
        return shutil.disk_usage("/dev/shm").free >= _NCCL_BYTES
    except OSError:
        return False


def _soon(ended: "queue.Queue[_Rank]") -> list[_Rank]:
    found: list[_Rank] = []
    until_s = process_s() + _SETTLE_S
    with suppress(queue.Empty):
        while (left_s := until_s - process_s()) > 0:
            found.append(ended.get(timeout=left_s))
    return found


def _failed(ended: Sequence[_Rank], count: int) -> int:
    """The exit code for ranks that failed: NODE_GONE if the node has ended. Raises DeviceError otherwise."""
    causes = {rank.number: read_cause(rank.words.after_end(), rank.process.returncode) for rank in ended}
    # A rank that was killed, or knows its cause, comes before ranks that only miss another rank.
    rank = min(ended, key=lambda rank: (rank.process.returncode > 0, rank.process.returncode == 1, rank.number))
    if rank.process.returncode == NODE_GONE:
        return NODE_GONE
    what = f"rank {rank.number} of the trainer's {count}"
    cause = causes[rank.number]
    raise DeviceError(f"{what}: {cause}" if cause else f"{what} {describe_exit(rank.process.returncode)}")


def _hanging(ranks: Sequence[_Rank], board: bytes) -> list[_Rank]:
    """Ranks that do nothing and wait for nobody. If some of them are stopped, only those."""
    now_s, idle = process_s(), list[_Rank]()
    for rank in ranks:
        worked = cpu_s(rank.process.pid)
        if worked != rank.worked or board[rank.number] == WAITS or rank.process.returncode is not None:
            rank.worked, rank.worked_s = worked, now_s
        elif now_s - rank.worked_s > HANGS_AFTER_S:
            idle.append(rank)
    return [rank for rank in idle if rank.is_stopped] or idle


def _free_port() -> int:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", 0))
        except OSError as error:
            raise DeviceError(f"several devices need a loopback network, which this trainer has not: {error}") from None
        return probe.getsockname()[1]


if __name__ == "__main__":
    main()

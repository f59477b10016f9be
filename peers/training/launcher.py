"""Runs a trainer of several ranks: one process for each device, inside the sandbox of this process.

    python -m peers.training.launcher LAUNCH_JSON COMMAND...

The ranks get torch's usual environment variables, so `init_process_group()` finds the others. They end together: when a
rank dies or hangs, this process reports which one and why, and ends the others.

The supervisor imports this module too, so it must import quickly.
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

import msgspec
import psutil

from peers.training.process_watch import StderrTail, cpu_s
from swarm.clock import process_s
from swarm.diloco.ranks import BOARD_VARIABLE, WAITING
from swarm.errors import DeviceError
from swarm.node.lifecycle.driver_errors import reset_remedy
from swarm.node.lifecycle.spawn import describe_exit, read_cause, write_cause
from swarm.platform.files import read_at, resize_file
from swarm.platform.memory import make_shared_fd
from swarm.platform.processes import ignore_stop_signals, start_child
from swarm.platform.program import Program
from swarm.sandbox.start import CONTROL_VARIABLE, SHARED_VARIABLE

NODE_GONE = 3
"""The exit code of a trainer whose node ended first. The node reports the cause, and the trainer has nothing to add."""
HANGS_AFTER_S = 120.0
"""A rank hangs if it does no work for this long, while it waits neither for another rank nor for a round."""
_NCCL_BYTES = 2**29
"""The free space in /dev/shm below which NCCL is told not to use it."""
_STDOUT_FD = 1
_POLL_INTERVAL_S = 1.0
_SUSPENDED_AFTER_S = 5.0
"""A poll that comes this late means that all processes were suspended together with their terminal."""
_SETTLE_S = 1.0
"""How long to wait for more ranks to end after one has failed. The first one seen need not be the cause."""


class Launch(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The launcher's settings, passed as one JSON argument."""

    ranks: int
    threads: int
    """The processor threads of each rank."""
    control_fd: int
    """The first rank's socket to the node."""
    shared_fd: int
    file_fd: int = -1


@dataclass
class _Rank:
    """The process of one rank, and when it last worked."""

    number: int
    process: subprocess.Popen[bytes]
    stderr: StderrTail
    last_cpu_s: float = 0.0
    worked_at_s: float = field(default_factory=process_s)

    @property
    def is_stopped(self) -> bool:
        try:
            return psutil.Process(self.process.pid).status() in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
        except psutil.Error, OSError:
            return False


def main() -> None:
    """Run the launcher with the arguments of this process."""
    ignore_stop_signals()
    launch = msgspec.json.decode(sys.argv[1], type=Launch)
    try:
        code = run_ranks(launch, sys.argv[2:])
    except DeviceError as error:
        write_cause(error)
        code = 1
    sys.exit(code)


def run_ranks(launch: Launch, command: Sequence[str]) -> int:
    """Run `command` once for each rank until the trainer ends, and return the trainer's exit code.

    Raises:
        DeviceError: A rank died or hangs.
    """
    # The board has one byte for each rank, in which the rank shows whether it is waiting.
    board_fd = make_shared_fd()
    resize_file(board_fd, launch.ranks)
    port = _free_port()
    ranks = [_start_rank(launch, number, command, port, board_fd) for number in range(launch.ranks)]

    ended: queue.Queue[_Rank] = queue.Queue()
    for rank in ranks:
        threading.Thread(target=_queue_when_ended, args=(rank, ended), daemon=True).start()
    try:
        return _watch_ranks(ranks, ended, board_fd)
    finally:
        for rank in ranks:
            rank.process.kill()


def _watch_ranks(ranks: Sequence[_Rank], ended: queue.Queue[_Rank], board_fd: int) -> int:
    """Wait until the first rank has finished or any rank has failed, and return the trainer's exit code."""
    running = len(ranks)
    polled_at_s = process_s()
    while running:
        with suppress(queue.Empty):
            rank = ended.get(timeout=_POLL_INTERVAL_S)
            running -= 1
            if rank.process.returncode != 0:
                return _explain_failure([rank, *_collect_further_ends(ended)], len(ranks))
            rank.stderr.after_end()  # its last lines are still on their way to the log
            if rank.number == 0:
                return 0  # rank 0 writes the model for all ranks, so the others are no longer needed

        now_s = process_s()
        if now_s - polled_at_s > _SUSPENDED_AFTER_S:
            for rank in ranks:
                rank.worked_at_s = now_s
        polled_at_s = now_s

        hanging = _find_hanging(ranks, read_at(board_fd, len(ranks), 0))
        if hanging:
            names = " and ".join(str(rank.number) for rank in hanging)
            raise DeviceError(
                f"rank {names} of the trainer's {len(ranks)} hangs: it has done nothing for "
                f"{HANGS_AFTER_S:.0f} s. Type the same command, and if it hangs again, {reset_remedy()}"
            )
    return 0


def _queue_when_ended(rank: _Rank, ended: queue.Queue[_Rank]) -> None:
    rank.process.wait()
    ended.put(rank)


def _start_rank(launch: Launch, number: int, command: Sequence[str], port: int, board_fd: int) -> _Rank:
    environment = {
        "NCCL_SHM_DISABLE": "0" if _has_shared_memory() else "1",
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
    files = [fd for fd in (launch.shared_fd, launch.file_fd, board_fd) if fd >= 0]
    sockets: list[int] = []
    # Only the first rank talks to the node.
    environment.pop(CONTROL_VARIABLE, None)
    if number == 0:
        environment[CONTROL_VARIABLE] = str(launch.control_fd)
        if launch.control_fd >= 0:
            sockets.append(launch.control_fd)

    process = start_child(Program(command, env=environment, stderr=subprocess.PIPE, files=files, sockets=sockets))
    assert process.stderr is not None
    # Our standard output is a script's log. Our standard error is kept for the cause of a failure.
    return _Rank(number, process, StderrTail(process.stderr, log_fd=_STDOUT_FD))


def _has_shared_memory() -> bool:
    """Return whether /dev/shm is large enough for NCCL, which otherwise uses sockets. Containers default to 64 MB."""
    try:
        return shutil.disk_usage("/dev/shm").free >= _NCCL_BYTES
    except OSError:
        return False


def _collect_further_ends(ended: queue.Queue[_Rank]) -> list[_Rank]:
    """Return the ranks that end within the next `_SETTLE_S` seconds."""
    ranks: list[_Rank] = []
    deadline_s = process_s() + _SETTLE_S
    with suppress(queue.Empty):
        left_s = deadline_s - process_s()
        while left_s > 0:
            ranks.append(ended.get(timeout=left_s))
            left_s = deadline_s - process_s()
    return ranks


def _explain_failure(ended: Sequence[_Rank], count: int) -> int:
    """Return `NODE_GONE` if the ranks failed because the node ended. Otherwise raise a DeviceError with the cause."""
    causes = {rank.number: read_cause(rank.stderr.after_end(), rank.process.returncode) for rank in ended}
    culprit = min(ended, key=_blame_order)
    if culprit.process.returncode == NODE_GONE:
        return NODE_GONE

    name = f"rank {culprit.number} of the trainer's {count}"
    cause = causes[culprit.number]
    if cause:
        raise DeviceError(f"{name}: {cause}")
    raise DeviceError(f"{name} {describe_exit(culprit.process.returncode)}")


def _blame_order(rank: _Rank) -> tuple[bool, bool, int]:
    """Return a sort key that puts first the rank whose end most likely caused that of the others."""
    code = rank.process.returncode
    exited_by_itself = code > 0  # a rank that a signal has killed, with a negative code, is the likeliest cause
    may_be_consequence = code == 1  # this is also the code of a rank that fails only since another has gone
    return exited_by_itself, may_be_consequence, rank.number


def _find_hanging(ranks: Sequence[_Rank], board: bytes) -> list[_Rank]:
    """Return the ranks that do nothing and wait for nobody. If some of them are stopped, return only those."""
    now_s = process_s()
    idle: list[_Rank] = []
    for rank in ranks:
        used_cpu_s = cpu_s(rank.process.pid)
        has_worked = used_cpu_s != rank.last_cpu_s
        if has_worked or board[rank.number] == WAITING or rank.process.returncode is not None:
            rank.last_cpu_s = used_cpu_s
            rank.worked_at_s = now_s
        elif now_s - rank.worked_at_s > HANGS_AFTER_S:
            idle.append(rank)

    stopped = [rank for rank in idle if rank.is_stopped]
    return stopped or idle


def _free_port() -> int:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", 0))
        except OSError as error:
            raise DeviceError(f"several devices need a loopback network, which this trainer has not: {error}") from None
        return probe.getsockname()[1]


if __name__ == "__main__":
    main()

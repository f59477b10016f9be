"""Starts the worker processes of a benchmark, sends them commands, and makes sure that they end.

Each worker is one peer of the system under test (`interface.py`), and the calling process is the *harness*. It sends
"prepare" once, then for each round "fill" (the input vector), "go" and "check", and finally "close".

Every wait has a time limit. If a worker dies, raises an error or exceeds that limit, the caller gets one `BenchError`.
"""

import multiprocessing
import signal
import tempfile
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection, wait
from multiprocessing.context import SpawnProcess
from pathlib import Path
from typing import Any, Self

from benchmarks.harness import BenchError, Sample
from benchmarks.workers import process_group
from benchmarks.workers.interface import Plan, RoundFigures
from benchmarks.workers.process import Command, main
from swarm.clock import process_s

PROGRESS = "{form_s:.2f} + {data_s:.2f} + {commit_s:.2f} s, {cpu_s_per_peer:.2f} CPU s per peer"
_TICK_S = 0.05
_TIMEOUTS_S = {"prepare": 180.0, "close": 15.0}
"""The time limits of the commands that are not part of a round."""

Watch = Callable[[], None]
"""A function that is called every 50 ms while the harness waits for workers."""


@dataclass(frozen=True, slots=True)
class WorkerProcess:
    """One worker process and the pipe to it."""

    rank: int
    process: SpawnProcess
    connection: Connection

    @property
    def group(self) -> int:
        """The process group that the worker leads."""
        assert self.process.pid is not None
        return self.process.pid

    def reply(self) -> Any:
        """Receive the worker's next reply. Raises BenchError if the worker has failed or died."""
        try:
            reply = self.connection.recv()
        except EOFError, ConnectionResetError:
            raise self.exit_error() from None
        if isinstance(reply, BenchError):
            raise reply
        return reply

    def exit_error(self) -> BenchError:
        """Return an error that says how the process ended."""
        self.process.join(1.0)
        code = self.process.exitcode
        cause = f"killed by signal {-code}" if code is not None and code < 0 else f"exit code {code}"
        return BenchError(f"peer {self.rank} died ({cause})")


@dataclass(frozen=True)
class Workers:
    """The running workers of a plan, or a slice of them."""

    plan: Plan
    peers: list[WorkerProcess]
    watch: Watch

    def __getitem__(self, ranks: slice) -> Self:
        return replace(self, peers=self.peers[ranks])

    def pids(self) -> list[tuple[int, ...]]:
        """Return for each worker the ids of its own process and of all that it has started."""
        return [process_group.members(peer.group) for peer in self.peers]

    def cpu_s(self) -> float:
        """Return the user and system seconds that all these processes have used so far."""
        return sum(map(process_group.cpu_s, self.pids()))

    def send(self, command: Command, round_index: int = 0) -> None:
        """Send a command to all workers without waiting for their replies."""
        for peer in self.peers:
            try:
                peer.connection.send((command, round_index))
            except BrokenPipeError:
                raise peer.exit_error() from None

    def ask(self, command: Command, round_index: int = 0, watch: Watch | None = None) -> list[Any]:
        """Send a command to all workers, and return their replies in the order of their ranks."""
        self.send(command, round_index)
        if watch is None:
            watch = self.watch
        timeout_s = _TIMEOUTS_S.get(command, self.plan.timeout_s)
        deadline_s = process_s() + timeout_s
        replies: dict[int, Any] = {}
        while len(replies) < len(self.peers):
            waiting = [peer for peer in self.peers if peer.rank not in replies]
            if process_s() > deadline_s:
                silent_ranks = ", ".join(str(peer.rank) for peer in waiting)
                raise BenchError(f"no answer to {command!r} from peer {silent_ranks} within {timeout_s:g} s")

            wait([peer.connection for peer in waiting], timeout=_TICK_S)
            for peer in waiting:
                # Read the exit code before the pipe, so that a last reply just before the exit is not missed. The
                # pipe alone cannot show an exit, because a child process that inherited it keeps it open.
                has_exited = peer.process.exitcode is not None
                if peer.connection.poll():
                    replies[peer.rank] = peer.reply()
                elif has_exited:
                    raise peer.exit_error()
            watch()
        return [replies[peer.rank] for peer in self.peers]

    def check_round(self, round_index: int, figures: Sequence[RoundFigures]) -> Sample | None:
        """Return a round's error and the durations of its slowest peers, or None if any lacks the true mean."""
        rms_error = max(self.ask("check", round_index))
        # With its residuals, int2 reaches an error of 0.6. A vector that was not averaged has at least 1.
        max_error = 0.8 if self.plan.codec == "int2" else 0.2
        is_mean = rms_error < max_error
        is_whole_group = min(peer.group_size for peer in figures) >= len(self.peers)
        if not (is_mean and is_whole_group):
            return None

        # A peer that has the mean early waits for the others during its commit, and that time must not count twice.
        averaged_s = max(peer.form_s + peer.data_s for peer in figures)
        committed_s = max(peer.form_s + peer.data_s + peer.commit_s for peer in figures)
        return {
            "form_s": max(peer.form_s for peer in figures),
            "data_s": max(peer.data_s for peer in figures),
            "round_s": averaged_s,
            "commit_s": committed_s - averaged_s,
            "rms_error": rms_error,
        }


@contextmanager
def start_workers(plan: Plan, watch: Watch = lambda: None) -> Generator[Workers]:
    """Start and prepare the workers of a plan. They and all their children are killed at the end of the block."""
    context = multiprocessing.get_context("spawn")
    workers = Workers(plan, [], watch)
    with tempfile.TemporaryDirectory(prefix="tapestry-bench-") as folder:
        try:
            for rank in range(len(plan.sites)):
                parent_end, child_end = context.Pipe()
                process = context.Process(target=main, args=(plan, rank, Path(folder), child_end))
                with defer_ctrl_c():  # Ctrl+C reaches only the harness, which then ends the workers
                    process.start()
                child_end.close()
                workers.peers.append(WorkerProcess(rank, process, parent_end))
            workers.ask("prepare")
            yield workers
        finally:
            with defer_ctrl_c():  # a second Ctrl+C would leave the other workers behind
                for peer in workers.peers:
                    process_group.kill(peer.group)
                    peer.process.kill()  # a worker that has not made its group yet
                    peer.process.join()
                    peer.connection.close()


@contextmanager
def defer_ctrl_c() -> Generator[None]:
    """Delay Ctrl+C until the block ends. A process that is started inside the block never receives it."""
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)

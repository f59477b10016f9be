"""Starts the worker processes of a bench, leads them through rounds, and ends them in any case.

Every wait has a limit. A worker that dies, raises or keeps silent past it becomes one `BenchError`.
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
_LIMITS_S = {"prepare": 180.0, "close": 15.0}

Watch = Callable[[], None]
"""Is called every 50 ms while workers are waited for."""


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
        try:
            reply = self.connection.recv()
        except (EOFError, ConnectionResetError):
            raise self.exit_error() from None
        if isinstance(reply, BenchError):
            raise reply
        return reply

    def exit_error(self) -> BenchError:
        self.process.join(1.0)
        code = self.process.exitcode
        how = f"killed by signal {-code}" if code is not None and code < 0 else f"exit code {code}"
        return BenchError(f"peer {self.rank} died ({how})")


@dataclass(frozen=True)
class Workers:
    """The workers of a plan, or a slice of them."""

    plan: Plan
    peers: list[WorkerProcess]
    watch: Watch

    def __getitem__(self, ranks: slice) -> Self:
        return replace(self, peers=self.peers[ranks])

    def pids(self) -> list[tuple[int, ...]]:
        """Of each worker with all that it has started."""
        return [process_group.members(peer.group) for peer in self.peers]

    def cpu_s(self) -> float:
        """User and system seconds of all these processes so far."""
        return sum(map(process_group.cpu_s, self.pids()))

    def tell(self, command: Command, round_index: int = 0) -> None:
        """Sends the command to all, and does not wait."""
        for peer in self.peers:
            try:
                peer.connection.send((command, round_index))
            except BrokenPipeError:
                raise peer.exit_error() from None

    def ask(self, command: Command, round_index: int = 0, watch: Watch | None = None) -> list[Any]:
        """Sends the command to all, and returns their replies in the order of ranks."""
        self.tell(command, round_index)
        timeout_s = _LIMITS_S.get(command, self.plan.timeout_s)
        deadline_s, replies = process_s() + timeout_s, dict[int, Any]()
        while waiting := [peer for peer in self.peers if peer.rank not in replies]:
            if process_s() > deadline_s:
                silent = ", ".join(str(peer.rank) for peer in waiting)
                raise BenchError(f"no answer to {command!r} from peer {silent} within {timeout_s:g} s")
            wait([peer.connection for peer in waiting], timeout=_TICK_S)
            for peer in waiting:
                # Look for the end before the pipe, since a last reply may come with the end. The pipe alone does not
                # show it: a helper process that inherited the other end keeps the pipe open.
                ended = peer.process.exitcode is not None
                if peer.connection.poll():
                    replies[peer.rank] = peer.reply()
                elif ended:
                    raise peer.exit_error()
            (watch or self.watch)()
        return [replies[peer.rank] for peer in self.peers]

    def check_round(self, round_index: int, figures: Sequence[RoundFigures]) -> Sample | None:
        """A round's error and the phases of its slowest peers; None unless every peer has the mean of all."""
        rms_error = max(self.ask("check", round_index))
        # int2 comes to 0.6 with its residuals; a vector that was not averaged, to 1.
        is_mean = rms_error < (0.8 if self.plan.codec == "int2" else 0.2)
        if min(one.group_size for one in figures) < len(self.peers) or not is_mean:
            return None
        return {
            "form_s": max(one.form_s for one in figures),
            "data_s": max(one.data_s for one in figures),
            "round_s": max(one.form_s + one.data_s for one in figures),
            "commit_s": max(one.commit_s for one in figures),
            "rms_error": rms_error,
        }


@contextmanager
def start_workers(plan: Plan, watch: Watch = lambda: None) -> Generator[Workers]:
    """Starts and prepares the workers. They and all their children end with the block."""
    context, workers = multiprocessing.get_context("spawn"), Workers(plan, [], watch)
    with tempfile.TemporaryDirectory(prefix="tapestry-bench-") as folder:
        try:
            for rank in range(len(plan.sites)):
                ours, theirs = context.Pipe()
                process = context.Process(target=main, args=(plan, rank, Path(folder), theirs))
                with defer_ctrl_c():  # Ctrl+C reaches the harness alone, which then ends the workers
                    process.start()
                theirs.close()
                workers.peers.append(WorkerProcess(rank, process, ours))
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
    """Delays Ctrl+C until the block ends. A process started inside never gets it."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)

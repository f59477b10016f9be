"""Starts the worker processes of a bench, sends them commands, and ends them in any case.

Nothing is measured here. A worker that dies, raises or keeps silent past its limit becomes one `BenchError`.
"""

import multiprocessing
import signal
import tempfile
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.context import SpawnProcess
from pathlib import Path

from benchmarks.harness import BenchError
from benchmarks.workers import process as worker_process
from benchmarks.workers import process_group
from benchmarks.workers.interface import CommitFigures, JoinFigures, RoundFigures
from benchmarks.workers.process import HERE, Assignment, Checked, Command, Done, Failed, Place, Reply
from swarm.clock import process_s

_TICK_S = 0.05


@dataclass(frozen=True, slots=True)
class Peer:
    """One worker process and the pipe to it."""

    rank: int
    process: SpawnProcess
    connection: Connection

    @property
    def group(self) -> int:
        """The process group that the worker leads."""
        assert self.process.pid is not None
        return self.process.pid


def _nothing() -> None:
    pass


@contextmanager
def started(
    *,
    module: str,
    codec: str,
    world: int,
    elements: int,
    threads: int,
    places: Sequence[Place] | None = None,
    fragments: int = 1,
) -> Generator[Sequence[Peer]]:
    """Starts worker processes. They and all their children end with the block.

    `places` has a place for each rank; without it all run in this network.
    """
    context = multiprocessing.get_context("spawn")
    peers: list[Peer] = []
    with tempfile.TemporaryDirectory(prefix="tapestry-bench-") as folder:
        try:
            for rank in range(world):
                ours, theirs = context.Pipe()
                assignment = Assignment(
                    module=module,
                    codec=codec,
                    rank=rank,
                    world=world,
                    elements=elements,
                    threads=threads,
                    rendezvous=Path(folder),
                    place=HERE if places is None else places[rank],
                    fragments=fragments,
                )
                process = context.Process(target=worker_process.main, args=(assignment, theirs))
                with deaf_to_ctrl_c():  # Ctrl+C reaches the harness alone, which then ends the workers
                    process.start()
                theirs.close()
                peers.append(Peer(rank, process, ours))
            yield peers
        finally:
            with deaf_to_ctrl_c():  # a second Ctrl+C would leave the other workers behind
                for peer in peers:
                    process_group.kill(peer.group)
                    peer.process.kill()  # a worker that has not made its group yet
                    peer.process.join()
                    peer.connection.close()


@contextmanager
def deaf_to_ctrl_c() -> Generator[None]:
    """Delays Ctrl+C until the block ends. A process started inside never gets it."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def ask(peers: Sequence[Peer], command: Command, timeout_s: float, watch: Callable[[], None] = _nothing) -> list[Reply]:
    """Sends the command to all, calls `watch` every 50 ms, and returns the replies in the order of `peers`."""
    tell(peers, command)
    return hear(peers, command, timeout_s, watch)


def tell(peers: Sequence[Peer], command: Command) -> None:
    """Sends the command to all; `hear` has to follow before the next one."""
    for peer in peers:
        try:
            peer.connection.send(command)
        except BrokenPipeError:
            raise _death(peer) from None


def hear(
    peers: Sequence[Peer], command: Command, timeout_s: float, watch: Callable[[], None] = _nothing
) -> list[Reply]:
    """The replies to a command that was sent, in the order of `peers`; calls `watch` every 50 ms meanwhile."""
    deadline_s = process_s() + timeout_s
    replies: dict[int, Reply] = {}
    while len(replies) < len(peers):
        waiting = [peer for peer in peers if peer.rank not in replies]
        wait([peer.connection for peer in waiting], timeout=_TICK_S)
        for peer in waiting:
            # Look for the end before the pipe, since a last reply may come with the end. The pipe alone does not show
            # it: a helper process that inherited the other end keeps the pipe open.
            ended = peer.process.exitcode is not None
            if peer.connection.poll():
                replies[peer.rank] = _reply(peer)
            elif ended:
                raise _death(peer)
        watch()
        if len(replies) < len(peers) and process_s() > deadline_s:
            silent = ", ".join(str(peer.rank) for peer in peers if peer.rank not in replies)
            raise BenchError(f"no answer to {command.kind!r} from peer {silent} within {timeout_s:g} s")
    return [replies[peer.rank] for peer in peers]


def _reply(peer: Peer) -> Reply:
    try:
        reply = peer.connection.recv()
    except (EOFError, ConnectionResetError):
        raise _death(peer) from None
    if isinstance(reply, Failed):
        raise BenchError(f"peer {peer.rank} failed: {reply.cause}")
    assert isinstance(reply, Done | RoundFigures | JoinFigures | CommitFigures | Checked), reply
    return reply


def _death(peer: Peer) -> BenchError:
    peer.process.join(1.0)
    code = peer.process.exitcode
    how = f"killed by signal {-code}" if code is not None and code < 0 else f"exit code {code}"
    return BenchError(f"peer {peer.rank} died ({how})")

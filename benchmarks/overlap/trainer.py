"""A peer's stand-in trainer as its node sees it: a process, and the link that every trainer has."""

import os
import socket
import subprocess
import sys

from benchmarks.overlap import steps
from benchmarks.overlap.rows import Played
from swarm.chain.run import Run
from swarm.node.lifecycle.spawn import make_shared_fd
from swarm.node.training.link import NodeEnd
from swarm.node.training.shared_vectors import SharedVectors


class StandInTrainer:
    """Started with its node; the engine gets `link` as its trainer."""

    def __init__(
        self, link: NodeEnd, process: "subprocess.Popen[bytes]", clock: steps.StepClock, step_s: float
    ) -> None:
        self.link = link
        self._process = process
        self._clock = clock
        self._step_s = step_s

    @classmethod
    async def start(cls, played: Played, run: Run, charter_bytes: bytes) -> "StandInTrainer":
        """Starts the process; the engine may run once `link.hello` is there."""
        ours, theirs = socket.socketpair()
        vectors_fd, clock_fd = make_shared_fd(), make_shared_fd()
        os.ftruncate(clock_fd, steps.StepClock.BYTES)
        shared = SharedVectors.lay_out(vectors_fd, run.fragments)
        clock = steps.StepClock(clock_fd)
        fds = (theirs.fileno(), vectors_fd, clock_fd)
        process = subprocess.Popen(  # noqa: ASYNC220 - nothing else is on this loop yet
            [sys.executable, "-P", "-m", steps.__name__, *map(str, (*fds, played.parameters, played.step_s))],
            pass_fds=fds,
        )
        theirs.close()
        os.close(vectors_fd)
        os.close(clock_fd)
        schema_digest = run.charter.model.schema_digest
        link = await NodeEnd.open(ours.detach(), shared, charter_bytes.decode(), schema_digest, lambda _: None)
        return cls(link, process, clock, played.step_s)

    def computed_s(self) -> float:
        """Seconds inside steps so far."""
        return self._clock.computed_s(self._step_s)

    @property
    def waited_s(self) -> float:
        """Seconds between steps in which the trainer had work and no processor."""
        return self._clock.waited_s

    def stop(self) -> None:
        """Ends the process."""
        self._process.kill()
        self._process.wait()

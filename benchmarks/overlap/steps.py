"""The stand-in trainer's process: a loop whose steps only wait, with the real `SwarmOptimizer`.

The loop goes by the clock. If this machine's timer ends a step late, the next step is shorter, since no accelerator
would have waited. The time inside `SwarmOptimizer.step`, where updates and bases are handed over, is no step.

Run by `worker.py` as `python -m benchmarks.overlap.steps CONTROL_FD VECTORS_FD CLOCK_FD PARAMETERS STEP_S`.
"""

import mmap
import socket
import sys

import numpy as np
import torch
from torch import nn

from swarm.charter import files
from swarm.clock import pause_s, process_s, thread_busy_s, thread_cpu_s
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.errors import NetworkError
from swarm.node.training.link import TrainerEnd
from swarm.node.training.shared_vectors import SharedVectors

_MOVED = 1e-3
_NOISE_ELEMENTS = 2**20


class StepClock:
    """A trainer's seconds by use, in memory that its node's process reads."""

    BYTES = 24

    def __init__(self, fd: int) -> None:
        """`fd` is a file of `BYTES`."""
        self._seconds = np.frombuffer(mmap.mmap(fd, self.BYTES), np.float64)
        """Seconds inside finished steps; when the current step began, 0 between two; seconds without a processor."""

    def begin(self, now_s: float) -> None:
        self._seconds[1] = now_s

    def end(self, step_s: float) -> None:
        self._seconds[1] = 0
        self._seconds[0] += step_s

    def add_waited(self, seconds: float) -> None:
        """Adds seconds in which the trainer had work and no processor."""
        self._seconds[2] += seconds

    @property
    def waited_s(self) -> float:
        """Seconds in which the trainer had work and no processor."""
        return float(self._seconds[2])

    def computed_s(self, step_s: float) -> float:
        """Seconds inside steps until now, the current step included."""
        before_s, began_s, _ = self._seconds
        return float(before_s + (min(max(0.0, process_s() - began_s), step_s) if began_s else 0.0))


class StandIn(nn.Module):
    """A module with parameters and nothing to compute."""

    def __init__(self, parameters: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(parameters))

    @torch.no_grad()
    def move(self) -> None:
        """Changes the weights about as a round's steps would, all at once."""
        noise_n = torch.randn(_NOISE_ELEMENTS) * _MOVED
        for part_n in self.weight.split(_NOISE_ELEMENTS):
            part_n.add_(noise_n[: part_n.numel()])


def main() -> None:
    """Entry point of the process; ends with the node."""
    control_fd, vectors_fd, clock_fd, parameters = map(int, sys.argv[1:5])
    step_s = float(sys.argv[5])
    torch.set_num_threads(1)
    end = TrainerEnd(socket.socket(fileno=control_fd))
    charter = files.decode_toml(end.await_charter()).charter
    model, clock = StandIn(parameters), StepClock(clock_fd)
    inner = torch.optim.SGD(model.parameters(), lr=1.0)  # without gradients it leaves the weights alone
    vectors = SharedVectors(vectors_fd)
    optimizer = SwarmOptimizer(model, inner, end, vectors, charter.training, charter.reduce.chunk_elements)
    began_s = process_s()
    while not optimizer.is_finished:
        clock.begin(began_s)
        if optimizer.steps == 1:
            model.move()
        pause_s(max(0.0, began_s + step_s - process_s()))
        clock.end(step_s)
        ended_s, waited_s = process_s(), _without_processor_s()
        optimizer.step()
        clock.add_waited(max(0.0, _without_processor_s() - waited_s))  # two clocks, apart by microseconds
        began_s += step_s + process_s() - ended_s


def _without_processor_s() -> float:
    """Seconds that this thread was ready to run and did not."""
    return thread_busy_s() - thread_cpu_s()


if __name__ == "__main__":
    try:
        main()
    except NetworkError:
        sys.exit(0)  # the node is gone, and with it the bench

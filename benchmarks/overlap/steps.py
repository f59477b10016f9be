"""The stand-in trainer's process: a loop whose steps only wait, with the real `SwarmOptimizer`.

The loop goes by the clock. If this machine's timer ends a step late, the next step is shorter, since no accelerator
would have waited. The time inside `SwarmOptimizer.step`, where updates and bases are handed over, is no step.

Run by `worker.py` as `python -m benchmarks.overlap.steps CONTROL_FD VECTORS_FD CLOCK_FD PARAMETERS STEP_S`.
"""

import ctypes
import mmap
import socket
import sys
from contextlib import suppress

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


class StepClock(ctypes.Structure):
    """A trainer's seconds by use, in memory that its node's process reads."""

    _fields_ = (
        ("finished_s", ctypes.c_double),  # inside finished steps
        ("began_s", ctypes.c_double),  # when the current step began; 0 between two
        ("waited_s", ctypes.c_double),  # with work and without a processor
    )

    def computed_s(self, step_s: float) -> float:
        """Seconds inside steps until now, the current step included."""
        finished_s, began_s = self.finished_s, self.began_s
        return finished_s + (min(max(0.0, process_s() - began_s), step_s) if began_s else 0.0)


def main() -> None:
    """Entry point of the process; ends with the node."""
    control_fd, vectors_fd, clock_fd, parameters = map(int, sys.argv[1:5])
    step_s = float(sys.argv[5])
    torch.set_num_threads(1)
    end = TrainerEnd(socket.socket(fileno=control_fd))
    charter = files.decode_toml(end.await_charter()).charter
    model, clock = nn.Module(), StepClock.from_buffer(mmap.mmap(clock_fd, 0))
    model.weight = weight_N = nn.Parameter(torch.zeros(parameters))
    inner = torch.optim.SGD(model.parameters(), lr=1.0)  # without gradients it leaves the weights alone
    vectors = SharedVectors(vectors_fd)
    optimizer = SwarmOptimizer(model, inner, end, vectors, charter.training, charter.reduce.chunk_elements)
    began_s = process_s()
    while not optimizer.is_finished:
        clock.began_s = began_s
        if optimizer.steps == 1:  # the weights change about as a round's steps would change them, all at once
            noise_n = torch.randn(_NOISE_ELEMENTS) * _MOVED
            for part_n in weight_N.detach().split(_NOISE_ELEMENTS):
                part_n.add_(noise_n[: part_n.numel()])
        pause_s(max(0.0, began_s + step_s - process_s()))
        clock.began_s = 0.0
        clock.finished_s += step_s
        ended_s, waited_s = process_s(), _without_processor_s()
        optimizer.step()
        clock.waited_s += max(0.0, _without_processor_s() - waited_s)  # two clocks, apart by microseconds
        began_s += step_s + process_s() - ended_s


def _without_processor_s() -> float:
    """Seconds that this thread was ready to run and did not."""
    return thread_busy_s() - thread_cpu_s()


if __name__ == "__main__":
    with suppress(NetworkError):  # the node is gone, and with it the bench
        main()

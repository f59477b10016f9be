"""The stand-in trainer's process: a training loop with the real `SwarmOptimizer`, whose steps only sleep.

`tapestry bench overlap` uses it to measure how much of its time a trainer computes while rounds go on.

If this machine's timer ends a step late, the next step is shortened, since a real accelerator would not have lost that
time. The time inside `SwarmOptimizer.step`, where updates and bases are handed over, does not count as computing.

`worker.py` runs it as `python -m benchmarks.overlap.steps CONTROL_FD VECTORS_FD CLOCK_FD PARAMETERS STEP_S`.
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

_WEIGHT_CHANGE = 1e-3
_NOISE_ELEMENTS = 2**20


class StepClock(ctypes.Structure):
    """How a trainer has spent its time. It lives in shared memory, so that the node's process can read it."""

    _fields_ = (
        ("finished_s", ctypes.c_double),  # the time inside finished steps
        ("began_s", ctypes.c_double),  # when the current step began, or 0 between steps
        ("waited_s", ctypes.c_double),  # the time with work but without a processor
    )

    def computed_s(self, step_s: float) -> float:
        """Return the time spent inside steps until now, including the current step."""
        finished_s = self.finished_s
        began_s = self.began_s
        if not began_s:
            return finished_s
        current_step_s = min(max(0.0, process_s() - began_s), step_s)
        return finished_s + current_step_s


def main() -> None:
    """Run the training loop until the node ends."""
    control_fd, vectors_fd, clock_fd, parameters = map(int, sys.argv[1:5])
    step_s = float(sys.argv[5])
    torch.set_num_threads(1)
    link = TrainerEnd(socket.socket(fileno=control_fd))
    charter = files.decode_toml(link.await_charter()).charter
    clock = StepClock.from_buffer(mmap.mmap(clock_fd, 0))

    weight_N = nn.Parameter(torch.zeros(parameters))
    model = nn.Module()
    model.weight = weight_N
    inner = torch.optim.SGD(model.parameters(), lr=1.0)  # without gradients it leaves the weights alone
    vectors = SharedVectors(vectors_fd)
    optimizer = SwarmOptimizer(model, inner, link, vectors, charter.training, charter.reduce.chunk_elements)

    began_s = process_s()
    while not optimizer.is_finished:
        clock.began_s = began_s
        if optimizer.steps == 1:
            # Change the weights once a round, by about as much as all its steps would.
            noise_n = torch.randn(_NOISE_ELEMENTS) * _WEIGHT_CHANGE
            for part_n in weight_N.detach().split(_NOISE_ELEMENTS):
                part_n.add_(noise_n[: part_n.numel()])
        pause_s(max(0.0, began_s + step_s - process_s()))
        clock.began_s = 0.0
        clock.finished_s += step_s

        ended_s = process_s()
        waited_before_s = _without_processor_s()
        optimizer.step()
        # The difference comes from two clocks, so it can be negative by microseconds.
        clock.waited_s += max(0.0, _without_processor_s() - waited_before_s)
        # The next step begins at this one's planned end plus the handover, so that a late timer does not add up.
        began_s += step_s + process_s() - ended_s


def _without_processor_s() -> float:
    """Return the total time for which this thread was ready to run, but had no processor."""
    return thread_busy_s() - thread_cpu_s()


if __name__ == "__main__":
    with suppress(NetworkError):  # the node has ended, and so has the benchmark
        main()

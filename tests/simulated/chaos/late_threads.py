"""Imitates worker threads in virtual time: each job begins after a random delay, and is reported after another."""

import random
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from benchmarks.memory_network.virtual_time import VirtualTimeLoop
from swarm.vector import threads


@contextmanager
def late_threads(seed: int, most_s: float = 0.01) -> Generator[None]:
    """Send chunks of any size to simulated threads, so that faults also strike while a thread works on a sum."""
    chance = random.Random(seed)

    def delay_s() -> float:
        return most_s * chance.random() ** 4

    def do_job(loop: VirtualTimeLoop, job: threads.Job[Any]) -> None:
        loop.call_later(delay_s(), lambda: loop.call_later(delay_s(), job.run()))

    threaded = patch.multiple(threads, THREADED_FROM=1, THREADED_FROM_BYTES=1, _CORES=3)
    with patch.object(VirtualTimeLoop, "do_job", do_job), threaded:
        yield

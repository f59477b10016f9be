"""Imitates worker threads in virtual time: each job begins after a random delay, and is reported after another."""

import random
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from benchmarks.memory_network.virtual_time import VirtualTimeLoop
from swarm.vector import threads


@contextmanager
def late_threads(seed: int, max_delay_s: float = 0.01) -> Generator[None]:
    """Send chunks of any size to simulated threads, so that faults also strike while a thread works on a sum."""
    rng = random.Random(seed)

    def draw_delay_s() -> float:
        return max_delay_s * rng.random() ** 4  # most delays are short

    def do_job(loop: VirtualTimeLoop, job: threads.Job[Any]) -> None:
        def run_job() -> None:
            report_delay_s = draw_delay_s()
            report_result = job.run()
            loop.call_later(report_delay_s, report_result)

        loop.call_later(draw_delay_s(), run_job)

    thread_every_chunk = patch.multiple(threads, THREADED_FROM=1, THREADED_FROM_BYTES=1, _CORES=3)
    with patch.object(VirtualTimeLoop, "do_job", do_job), thread_every_chunk:
        yield

"""Times Flower's SecAgg+ and our secure round in one byte on the same vectors: `make lab NAME=secure_round`.

Ours is the round of `tapestry bench allreduce --codec secagg8`: four processes, encrypted connections over loopback,
verified means, the vote and the outer step. Flower's is only the arithmetic and the key exchange of its client mod and
server workflow, without any transport (`secaggplus.py`), so the ratio understates the difference. In return, Flower's
mean is far more exact. The two take turns round by round, and each repetition starts new processes and gives one ratio.

Flower is no dependency of this project. `--python` names an environment with the packages of `requirements.txt`.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import torch

from benchmarks.allreduce.rounds import WARM_UP_ROUNDS, measure_round
from benchmarks.allreduce.run import ENGINES, OURS, SECURE_IN_GROUPS
from benchmarks.harness import (
    ELEMENTS_PER_MB,
    BenchError,
    RunRound,
    Sample,
    fingerprint,
    median_of,
    print_progress,
    take_turns,
)
from benchmarks.workers import sample
from benchmarks.workers.control import Workers, start_workers
from benchmarks.workers.interface import Plan, Site
from peers.founding.clusters import chunk_elements
from tests.summary import report_bars

PEERS = 4
FLOWER = "flower"
_FIGURES = ("whole_s", "cpu_s_per_peer", "sent_bytes_per_peer", "rms_error")
_MAX_FLOWER_ERROR = 0.001
_FLOWER_ENVIRONMENT = {
    "FLWR_TELEMETRY_ENABLED": "0",
    # Like our nodes, Flower keeps freed memory for reuse, which saves it most page faults.
    "MALLOC_MMAP_THRESHOLD_": str(32 * 2**20),
    "MALLOC_TRIM_THRESHOLD_": str(16 * 2**30),
    "MALLOC_ARENA_MAX": "1",
}


@contextmanager
def start_flower(python: Path, elements: int) -> Generator[RunRound]:
    """Start Flower's process, and yield a function that plays one round in it."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        command = (python, "-I", Path(__file__).with_name("secaggplus.py"), folder, str(PEERS))
        environment = os.environ | _FLOWER_ENVIRONMENT
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as flower:

            def play(index: int) -> Sample | None:
                assert flower.stdin is not None and flower.stdout is not None
                vector_N = torch.empty(elements)
                for rank in range(PEERS):
                    sample.fill(vector_N, round_index=index, rank=rank)
                    np.save(folder / f"{rank}.npy", vector_N.numpy())

                flower.stdin.write(b"\n")
                flower.stdin.flush()
                answer = flower.stdout.readline()
                if not answer:
                    raise BenchError(f"Flower has ended: does {python} have the packages of requirements.txt?")

                mean_N = torch.from_numpy(np.load(folder / "mean.npy"))
                rms_error = sample.rms_error(mean_N, round_index=index, world=PEERS)
                return {**json.loads(answer), "rms_error": rms_error} if rms_error < _MAX_FLOWER_ERROR else None

            yield play


def play_ours(workers: Workers, index: int) -> Sample | None:
    """Play one round of our engine, and return the figures that Flower has too."""
    measured = measure_round(workers, [0] * PEERS, index)
    if measured is None:
        return None
    return {
        "whole_s": measured["round_s"] + measured["commit_s"],
        "cpu_s_per_peer": measured["cpu_s_per_peer"] + measured["commit_cpu_s_per_peer"],
        "sent_bytes_per_peer": measured["wire_bytes_per_peer"],
        "rms_error": measured["rms_error"],
    }


def time_repetition(python: Path, elements: int, rounds: int) -> dict[str, list[Sample]]:
    """Start both engines anew, and return the samples of each."""
    plan = Plan(
        worker=ENGINES[OURS].worker,
        sites=(Site(),) * PEERS,
        codec=SECURE_IN_GROUPS,
        elements=elements,
        chunk_elements=chunk_elements(elements, PEERS),
    )
    with start_workers(plan) as workers, start_flower(python, elements) as play_flower:
        plays = {OURS: partial(play_ours, workers), FLOWER: play_flower}
        progress = "{whole_s:.2f} s, {cpu_s_per_peer:.2f} CPU s per peer"
        results = take_turns(plays, progress, rounds=rounds, warm_up=WARM_UP_ROUNDS, notify=print_progress)
        workers.ask("close")
    return {name: result.samples for name, result in results.items()}


def summarise(repetitions: list[dict[str, list[Sample]]]) -> dict[str, Any]:
    """Return each engine's medians over all rounds, and Flower's time divided by ours in each repetition."""
    engines: dict[str, dict[str, float]] = {}
    for name in (OURS, FLOWER):
        samples = [measured for repetition in repetitions for measured in repetition[name]]
        engines[name] = {figure: median_of(samples, figure) for figure in _FIGURES}
    ratios = [median_of(timed[FLOWER], "whole_s") / median_of(timed[OURS], "whole_s") for timed in repetitions]
    return {"engines": engines, "ratio": median(ratios), "ratios": ratios}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--python", type=Path, required=True, help="the Python of an environment with Flower")
    parser.add_argument("--mb", type=int, default=128)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--repetitions", type=int, default=3)
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    machine = fingerprint()
    print_version = "from importlib.metadata import version; print(version('flwr'))"
    version = subprocess.check_output([options.python, "-I", "-c", print_version], text=True).strip()

    elements = options.mb * ELEMENTS_PER_MB
    repetitions = [time_repetition(options.python, elements, options.rounds) for _ in range(options.repetitions)]

    command = "python -m tests.lab.flower --python .cache/flower/bin/python"
    command += f" --mb {options.mb} --rounds {options.rounds} --repetitions {options.repetitions}"
    result = {"machine": machine, "command": command, "flower": version, "peers": PEERS, "mb": options.mb}
    summary = summarise(repetitions)
    return report_bars(options.out, {**result, **summary, "bars": {"is_faster": summary["ratio"] > 1}})


if __name__ == "__main__":
    sys.exit(main())

"""The harness with real processes and a toy engine: what it counts and refuses, and that no process is left."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.allreduce.rounds import WARM_UP_ROUNDS, measure
from benchmarks.harness import BenchError
from benchmarks.workers.interface import Plan, Site
from tests.long import LONG, long_after

_TOY = "tests.unit.benchmarks.bench_toy_worker:ToyWorker"


def _plan(codec: str, *, peers: int = 1, timeout_s: float = 60.0) -> Plan:
    return Plan(worker=_TOY, sites=(Site(),) * peers, codec=codec, elements=1_000, timeout_s=timeout_s)


@LONG
def test_counts_rounds_after_warm_up_and_finds_the_average_exact() -> None:
    lines: list[str] = []
    samples, incomplete_rounds = measure(_plan("honest", peers=2), 3, lines.append)

    assert (len(samples), incomplete_rounds) == (3, 0)
    for sample in samples:
        assert (sample["form_s"], sample["data_s"], sample["round_s"]) == (0.25, 0.5, 0.75)
        assert sample["rms_error"] < 1e-6
        assert sample["wire_bytes_per_peer"] == 0  # the toy engine averages through files
        assert sample["cpu_s_per_peer"] >= 0
    assert len(lines) == 1 + WARM_UP_ROUNDS + 3


@LONG
@pytest.mark.parametrize(
    ("codec", "cause"),
    long_after(
        1,
        [
            ("raiser", "peer 0 failed: RuntimeError: out of luck"),
            ("crasher", "peer 0 died (killed by signal 9)"),
            ("silent", "no answer to 'go' from peer 0 within 3 s"),
        ],
    ),
)
def test_a_broken_worker_ends_the_bench_with_one_line(codec: str, cause: str) -> None:
    with pytest.raises(BenchError) as caught:
        measure(_plan(codec, timeout_s=3.0), 1, lambda _: None)
    assert str(caught.value) == cause


@LONG
@pytest.mark.parametrize("codec", ["loner", "liar"])
def test_rounds_that_did_not_average_with_everybody_are_not_counted(codec: str) -> None:
    with pytest.raises(BenchError, match="only 0 of 2 rounds were complete"):
        measure(_plan(codec, peers=2), 1, lambda _: None)


@LONG
def test_an_engine_that_does_not_exist_is_named() -> None:
    plan = Plan(worker="benchmarks.no_such_engine:Worker", sites=(Site(),), codec="int8", elements=10)
    with pytest.raises(BenchError, match="No module named 'benchmarks"):
        measure(plan, 1, lambda _: None)


@LONG
def test_no_process_outlives_a_harness_that_was_killed(tmp_path: Path) -> None:
    fifo = tmp_path / "alive"
    os.mkfifo(fifo)
    script = (
        "from benchmarks.allreduce.rounds import measure\n"
        "from benchmarks.workers.interface import Plan, Site\n"
        f"measure(Plan(worker={_TOY!r}, sites=(Site(),), codec='parent', elements=10), 1, print)\n"
    )
    path = os.pathsep.join([str(Path(__file__).parent), *sys.path])
    environment = {**os.environ, "BENCH_TOY_FIFO": str(fifo), "PYTHONPATH": path, "TMPDIR": str(tmp_path)}
    with subprocess.Popen([sys.executable, "-c", script], env=environment, stdout=subprocess.DEVNULL) as harness:
        with open(fifo, "rb") as alive:
            assert alive.readline() == b"up\n"
            harness.send_signal(signal.SIGKILL)
            assert alive.read() == b""  # end of file: the worker's own child, the last holder, is gone
        assert harness.wait() == -signal.SIGKILL

"""The all-reduce benchmark's harness, with real worker processes: what it counts and refuses, and that none is left.

The workers run a toy engine, whose behaviour each test chooses by name (see `bench_toy_worker.py`).
"""

import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from multiprocessing import forkserver
from pathlib import Path

import pytest

from benchmarks.allreduce.rounds import WARM_UP_ROUNDS, measure
from benchmarks.harness import BenchError
from benchmarks.workers.interface import Plan, Site
from tests.long import LONG
from tests.unit.benchmarks.bench_toy_worker import DATA_S, FORM_S, TOY_WORKER


@pytest.fixture(scope="module")
def fork_server() -> Iterator[None]:
    """A process that has imported torch, which takes most of a worker's start."""
    forkserver.set_forkserver_preload(["benchmarks.workers.process"])
    forkserver.ensure_running()
    yield
    forkserver._forkserver._stop()


@pytest.fixture
def forked_workers(fork_server: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the workers from that process, instead of spawning them."""
    context = multiprocessing.get_context("forkserver")
    monkeypatch.setattr(multiprocessing, "get_context", lambda method: context)


def make_plan(behaviour: str, *, peers: int = 1, timeout_s: float = 60.0) -> Plan:
    return Plan(worker=TOY_WORKER, sites=(Site(),) * peers, codec=behaviour, elements=1_000, timeout_s=timeout_s)


def measure_one_round(plan: Plan) -> None:
    measure(plan, 1, lambda line: None)


@LONG
@pytest.mark.usefixtures("forked_workers")
def test_counts_rounds_after_warm_up_and_finds_the_average_exact() -> None:
    rounds = 3
    progress: list[str] = []

    samples, incomplete_rounds = measure(make_plan("honest", peers=2), rounds, progress.append)

    assert len(samples) == rounds
    assert incomplete_rounds == 0
    assert len(progress) == 1 + WARM_UP_ROUNDS + rounds
    for sample in samples:
        assert (sample["form_s"], sample["data_s"], sample["round_s"]) == (FORM_S, DATA_S, FORM_S + DATA_S)
        assert sample["rms_error"] < 1e-6
        assert sample["wire_bytes_per_peer"] == 0  # the toy engine averages through files
        assert sample["cpu_s_per_peer"] >= 0


@LONG
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.parametrize(
    ("behaviour", "cause"),
    [
        ("raiser", "peer 0 failed: RuntimeError: out of luck"),
        ("crasher", "peer 0 died (killed by signal 9)"),
        ("silent", "no answer to 'go' from peer 0 within 3 s"),
    ],
)
def test_a_broken_worker_ends_the_bench_with_one_line(behaviour: str, cause: str) -> None:
    with pytest.raises(BenchError) as caught:
        measure_one_round(make_plan(behaviour, timeout_s=3.0))

    assert str(caught.value) == cause


@LONG
@pytest.mark.usefixtures("forked_workers")
def test_rounds_that_did_not_average_with_everybody_are_not_counted() -> None:
    """The workers admit it in one of the two rounds, and lie in the other."""
    with pytest.raises(BenchError, match="only 0 of 2 rounds were complete"):
        measure_one_round(make_plan("loner", peers=2))


@LONG
@pytest.mark.usefixtures("forked_workers")
def test_an_engine_that_does_not_exist_is_named() -> None:
    plan = Plan(worker="benchmarks.no_such_engine:Worker", sites=(Site(),), codec="int8", elements=10)

    with pytest.raises(BenchError, match="No module named 'benchmarks"):
        measure_one_round(plan)


@LONG
def test_no_process_outlives_a_harness_that_was_killed(tmp_path: Path) -> None:
    """The worker starts a child that holds a FIFO open. The FIFO reaches its end only when that child is gone."""
    fifo_path = tmp_path / "alive"
    os.mkfifo(fifo_path)
    script = (
        "from benchmarks.allreduce.rounds import measure\n"
        "from benchmarks.workers.interface import Plan, Site\n"
        f"measure(Plan(worker={TOY_WORKER!r}, sites=(Site(),), codec='parent', elements=10), 1, print)\n"
    )
    python_path = os.pathsep.join([str(Path(__file__).parent), *sys.path])
    environment = os.environ | {"BENCH_TOY_FIFO": str(fifo_path), "PYTHONPATH": python_path, "TMPDIR": str(tmp_path)}

    with subprocess.Popen([sys.executable, "-c", script], env=environment, stdout=subprocess.DEVNULL) as harness:
        with open(fifo_path, "rb") as fifo:
            assert fifo.readline() == b"up\n"
            harness.send_signal(signal.SIGKILL)
            assert fifo.read() == b""
        assert harness.wait() == -signal.SIGKILL

"""Tests `tapestry bench` from the command line: the training speed, and the all-reduce of two real peers."""

import json
import subprocess
import sys
from pathlib import Path

from tests.long import LAB

ELEMENT_BYTES = 4
MB = 1_000_000
FIGURES_WITH_SPREAD = ("form_s", "data_s", "cpu_s_per_peer", "wire_bytes_per_peer", "rss_extra_bytes")
TAPESTRY_WITH_FORKED_WORKERS = """
import multiprocessing
context = multiprocessing.get_context("forkserver")
context.set_forkserver_preload(["benchmarks.workers.process", "benchmarks.engines.tapestry_worker"])
multiprocessing.get_context = lambda method: context

from peers.cli import main
main()
"""
"""The benchmark starts its peers three times, and each would import torch if it were spawned."""
TAPESTRY_WITH_SHORT_TIMING = """
import runpy
from benchmarks.device import speed
speed.MEASURED_S = 0.1
runpy.run_module("peers", run_name="__main__")
"""


def test_two_peers_average_with_the_whole_protocol() -> None:
    command = [sys.executable, "-c", TAPESTRY_WITH_FORKED_WORKERS, "bench", "allreduce"]
    # CPU time is counted in ticks of 10 ms, so the round of a smaller vector could seem to take none.
    command += ["--peers", "2", "--mb", "16", "--rounds", "2", "--json"]

    bench = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)

    assert bench.returncode == 0, bench.stderr
    document = json.loads(bench.stdout)
    assert document["machine"]["cores"] >= 1
    (result,) = document["results"]
    expected = {"engine": "tapestry", "codec": "int8", "peers": 2, "mb": 16, "rounds": 2, "incomplete_rounds": 0}
    assert {key: result[key] for key in expected} == expected
    for figure in FIGURES_WITH_SPREAD:
        lowest, highest = result["spread"][figure]
        assert 0 < lowest <= result[figure] <= highest, figure
    whole_node = document["whole_node"]
    assert (whole_node["engine"], whole_node["incomplete_rounds"]) == ("tapestry-verified", 0)
    assert whole_node["node_ns_per_parameter"] > 0
    assert whole_node["peak_bytes_per_parameter"] > 2 * ELEMENT_BYTES, "a node holds at least an update and a base"

    # Two quantisations and error feedback cost about 1.4 %. A vector without averaging would be off by 100 %.
    assert 0.001 < result["rms_error"] < 0.03

    # Each of two peers sends half of its update and half of the result, at one byte an element, and little else.
    elements = result["mb"] * MB / ELEMENT_BYTES
    assert elements < result["wire_bytes_per_peer"] < 1.2 * elements


@LAB
def test_four_peers_sum_securely_in_one_byte() -> None:
    command = [sys.executable, "-c", "from peers.cli import main; main()", "bench", "allreduce"]
    command += ["--codec", "secagg8", "--peers", "4", "--mb", "16", "--rounds", "3", "--json"]

    bench = subprocess.run(command, capture_output=True, text=True, timeout=480, check=False)

    assert bench.returncode == 0, bench.stderr
    (result,) = json.loads(bench.stdout)["results"]
    assert (result["codec"], result["incomplete_rounds"]) == ("secagg8", 0)
    # Each peer sends three quarters of its update, and its quarter of the result three times. With 16 bits an element
    # of the update, that would be 2.25 bytes.
    elements = result["mb"] * MB / ELEMENT_BYTES
    assert 1.5 * elements < result["wire_bytes_per_peer"] < 2.1 * elements


def test_bare_bench_trains_the_real_model_beside_a_users_packages(tmp_path: Path) -> None:
    """The current folder has modules with the names of Tapestry's packages, which no process may import."""
    for name in ("benchmarks", "bootstrap", "peers", "swarm"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('this file belongs to the user')\n")
    command = [sys.executable, "-P", "-c", TAPESTRY_WITH_SHORT_TIMING, "bench", "--device", "cpu", "--json"]

    bench = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=240, check=False)

    assert bench.returncode == 0, bench.stderr
    document = json.loads(bench.stdout)
    assert document["model"] == "SmolLM2-135M"
    assert document["parameters"] == 134_515_008
    # The speed of the GPU for comparison is calculated, not measured, so it is the same on every machine.
    assert round(document["gpu"]["predicted_tokens_per_s"]) == 12_390
    assert 0 < document["gpu_share"] < 1, "this CPU is slower than that GPU"
    assert document["averaged_parameters_per_s"] > 0, bench.stderr
    assert bench.stderr.startswith("loading PyTorch\n")
    assert "timing steps of 256 tokens" in bench.stderr

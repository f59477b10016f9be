"""Tests `tapestry bench` from the command line: the training speed, and the all-reduce of two real peers."""

import json
import subprocess
import sys
from pathlib import Path

_COMMAND = [sys.executable, "-c", "from peers.cli import main; main()", "bench", "allreduce"]
_ELEMENT_BYTES = 4
_MB = 1_000_000
_FIGURES = {"form_s", "data_s", "cpu_s_per_peer", "wire_bytes_per_peer", "rss_extra_bytes"}


def test_two_peers_average_with_the_whole_protocol() -> None:
    arguments = ["--peers", "2", "--mb", "4", "--rounds", "2", "--json"]
    done = subprocess.run([*_COMMAND, *arguments], capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr

    document = json.loads(done.stdout)
    assert document["machine"]["cores"] >= 1
    (result,) = document["results"]
    named = {key: result[key] for key in ("engine", "codec", "peers", "mb", "rounds", "incomplete_rounds")}
    assert named == {
        "engine": "tapestry",
        "codec": "int8",
        "peers": 2,
        "mb": 4,
        "rounds": 2,
        "incomplete_rounds": 0,
    }
    for figure in _FIGURES:
        least, greatest = result["spread"][figure]
        assert 0 < least <= result[figure] <= greatest, figure
    assert {"node_ns_per_parameter", "loop_ns_per_parameter"} <= result.keys()
    # Two quantisations and error feedback cost about 1.4 %. A vector without averaging is off by 100 %.
    assert 0.001 < result["rms_error"] < 0.03
    # A peer of two sends half its codes and half the result: one byte per element, a scale per block, little else.
    codes_bytes = 4 * _MB / _ELEMENT_BYTES
    assert codes_bytes < result["wire_bytes_per_peer"] < 1.2 * codes_bytes


def test_bare_bench_trains_the_real_model_beside_a_users_packages(tmp_path: Path) -> None:
    for name in ("benchmarks", "bootstrap", "peers", "swarm"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('this file belongs to the user')\n")
    command = [sys.executable, "-P", "-m", "peers", "bench", "--device", "cpu", "--json"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr

    document = json.loads(done.stdout)
    assert (document["model"], document["parameters"]) == ("SmolLM2-135M", 134_515_008)
    assert round(document["gpu"]["predicted_tokens_per_s"]) == 12_390
    assert 0 < document["gpu_share"] < 1
    assert done.stderr.startswith("loading PyTorch\n")
    assert "timing steps of 256 tokens" in done.stderr

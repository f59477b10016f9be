"""Tests the checks with which `make gpu` examines a real GPU, by running them on the CPU with tiny sizes.

Each check returns its figures as a dictionary. Those reports call a trainer's memory mode a "rung".
"""

import json
import subprocess
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from benchmarks.device.memory_modes import Job, MemoryModeFacts, measure
from peers.machine.accelerator import cpu
from tests.lab.gpu import checks
from tests.lab.gpu.__main__ import TOTAL_MINUTES, main
from tests.lab.gpu.summary import comparison_lines
from tests.long import LONG


def test_each_precision_computes_the_same_product() -> None:
    figures_by_precision = checks.precisions(cpu())["precisions"]

    assert set(figures_by_precision) == set(cpu().precisions)
    assert all(figures["tflops"] > 0 for figures in figures_by_precision.values())


def test_an_update_and_a_base_pass_unchanged() -> None:
    """The check copies an update off the device and a Shared Base onto it, and times both."""
    report = checks.hand_over(cpu())

    assert report["parameters"] > 500_000
    assert report["update_s"] > 0
    assert report["base_s"] > 0


def test_the_steps_have_a_real_vocabulary(monkeypatch: pytest.MonkeyPatch) -> None:
    # Time only one small model, as briefly as possible.
    monkeypatch.setattr("benchmarks.device.measure.MEASURED_S", 0.0)
    monkeypatch.setattr(checks, "ON_CPU", (1,))

    (step,) = checks.steps(cpu())["steps"]

    embedding_parameters = 49_152 * 256  # vocabulary size times width
    assert step["parameters"] > embedding_parameters
    assert step["tokens_per_s"] > 0
    assert step["predicted_tokens_per_s"] > 0


def test_speed_memory_and_two_peers_always_get_their_turn() -> None:
    names = [check.name for check in checks.CHECKS]
    first = checks.CHECKS[: names.index("rounds") + 1]

    assert {"uncompiled_steps", "memory"} <= {check.name for check in first}
    assert sum(check.limit_s for check in first) <= 60 * TOTAL_MINUTES


def test_the_table_has_the_figures_of_failed_checks_and_omits_checks_without_any() -> None:
    step = {"parameters": 135e6, "dtype": "fp16", "tokens_per_s": 9000.0, "predicted_tokens_per_s": 12000}
    memory = {"passed": False, "parameters": 135e6, "peak_bytes": 3e9, "predicted_bytes": 2e9}

    _, speed_line, memory_line, _ = comparison_lines({"steps": {"steps": [step]}, "memory": memory, "rungs": {}})

    assert speed_line.split()[-3:] == ["9,000", "12,000", "0.75"]
    assert memory_line.split()[-3:] == ["3,000", "2,000", "1.50"]


@pytest.mark.parametrize(("minutes", "verdict", "exit_code"), [(0.5, "skipped", 0), (100, "failed", 1)])
def test_a_slow_check_fails_at_its_own_limit_and_is_skipped_at_the_total(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    minutes: float,
    verdict: str,
    exit_code: int,
) -> None:
    def run(command: list[str], timeout: float, **options: Any) -> subprocess.CompletedProcess[str]:
        if "memory" in command:
            raise subprocess.TimeoutExpired(command, timeout)
        return subprocess.CompletedProcess(command, 0, "{}")

    monkeypatch.setattr("tests.lab.gpu.__main__.subprocess", SimpleNamespace(**vars(subprocess) | {"run": run}))
    monkeypatch.setattr("sys.argv", ["gpu", "--minutes", str(minutes), "--out", str(tmp_path / "gpu.json")])

    with pytest.raises(SystemExit) as ended:
        main()

    assert ended.value.code == exit_code
    assert f"{verdict:<7} memory" in capsys.readouterr().out


@pytest.fixture
def small_vocabulary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("benchmarks.device.measure.VOCABULARY_SIZE", 512)


@pytest.fixture
def quick_measurements(small_vocabulary: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Measure each memory mode briefly, with a small vocabulary, and in this process instead of a new one."""
    monkeypatch.setattr("benchmarks.device.memory_modes.MEASURED_S", 0.0)
    monkeypatch.setattr("benchmarks.device.memory_modes.measure_in_subprocess", lambda job, notify: measure(job, cpu()))


@pytest.mark.usefixtures("quick_measurements")
@LONG
def test_every_memory_mode_learns_like_float32_with_both_optimizers() -> None:
    report = checks.rungs(cpu())

    assert "cause" not in report, report  # only a failed check has a cause
    rows = report["rungs"]
    all_combinations = set(product(("float32", "lean", "streamed"), ("adamw", "muon")))
    assert {(row["rung"], row["optimizer"]) for row in rows} == all_combinations
    assert any(line.startswith("host MB: lean mode, muon") for line in comparison_lines({"rungs": report}))
    for row in rows:
        assert row["tokens_per_s"] > 0
        assert row["host_bytes"] > 0
        assert row["predicted_host_bytes"] > 0
        assert (row["loss_gap"] is None) == (row["rung"] == "float32"), "the others are compared with float32"
        assert (row["copy_wait_share"] is not None) == (row["rung"] == "streamed"), "only streaming waits for copies"


def test_memory_mode_with_a_different_loss_fails_and_keeps_its_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    def measure_with_worse_lean_mode(job: Job, notify: object) -> MemoryModeFacts:
        final_loss = 5.5 if job.memory_mode == "lean" else 5.0
        optimizer = job.training.recipe.optimizer
        return MemoryModeFacts(memory_mode=job.memory_mode, optimizer=optimizer, losses=(6.0, final_loss))

    monkeypatch.setattr("benchmarks.device.memory_modes.measure_in_subprocess", measure_with_worse_lean_mode)

    report = checks.rungs(cpu())

    assert not report["passed"]
    assert "lean with muon" in report["cause"]
    assert "streamed" not in report["cause"]
    lean_row = report["rungs"][1]
    assert lean_row["loss_gap"] == pytest.approx((5.5 - 5.0) / 5.0)


@LONG
def test_an_adapter_trains_on_frozen_weights_in_bf16_and_in_nf4() -> None:
    report = checks.adapter(cpu())

    assert report["nf4"]["loss"] != report["bf16"]["loss"], "quantising the weights must have an effect"
    assert report["nf4"]["predicted_bytes"] < report["bf16"]["predicted_bytes"]


@pytest.mark.usefixtures("small_vocabulary")
@LONG
def test_a_batch_that_does_not_fit_is_cut_into_micro_batches() -> None:
    assert checks.out_of_memory(cpu()) == {"asked_for": 8, "micro_batch": 2}


@pytest.mark.skipif(any(Path("/dev").glob("nvidia[0-9]*")), reason="this machine may have an accelerator")
@LONG
def test_without_an_accelerator_the_remedy_is_printed(
    tmp_path: Path, forked_python: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def run_forked(command: list[str], **options: Any) -> subprocess.CompletedProcess[str]:
        return subprocess.run([*forked_python, *command[command.index("-m") + 1 :]], **options)

    report_file = tmp_path / "gpu.json"
    monkeypatch.setattr("tests.lab.gpu.__main__.subprocess", SimpleNamespace(**vars(subprocess) | {"run": run_forked}))
    monkeypatch.setattr("sys.argv", ["gpu", "--out", str(report_file)])

    with pytest.raises(SystemExit) as ended:
        main()

    assert ended.value.code == 1
    assert "--device cpu" in capsys.readouterr().out
    report = json.loads(report_file.read_text())
    assert not report["passed"]
    assert list(report["checks"]) == ["device"], "no further check is run"

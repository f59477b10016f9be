"""The checks of `make gpu` that need no other process, on the CPU with tiny sizes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.device.memory_modes import Job, MemoryModeFacts, measure
from peers.machine.accelerator import cpu
from tests.lab.gpu import checks
from tests.long import LONG


def test_each_precision_computes_the_same_product() -> None:
    found = checks.precisions(cpu())["precisions"]
    assert set(found) == set(cpu().precisions)
    assert all(each["tflops"] > 0 for each in found.values())


def test_an_update_and_a_base_pass_unchanged() -> None:
    found = checks.hand_over(cpu())
    assert found["parameters"] > 500_000
    assert found["update_s"] > 0
    assert found["base_s"] > 0


def test_the_steps_have_a_real_vocabulary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("benchmarks.device.measure.MEASURED_S", 0.0)
    monkeypatch.setattr(checks, "ON_CPU", (1,))
    (step,) = checks.steps(cpu())["steps"]
    assert step["parameters"] > 49_152 * 256
    assert step["tokens_per_s"] > 0


@pytest.fixture
def in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("benchmarks.device.measure.VOCABULARY_SIZE", 512)
    monkeypatch.setattr("benchmarks.device.memory_modes.MEASURED_S", 0.0)
    monkeypatch.setattr("benchmarks.device.memory_modes.measure_in_subprocess", lambda job, notify: measure(job, cpu()))


@pytest.mark.usefixtures("in_this_process")
@LONG
def test_every_memory_mode_learns_like_float32_with_both_optimizers() -> None:
    found = checks.rungs(cpu())
    assert "cause" not in found, found
    pairs = {(each["rung"], each["optimizer"]) for each in found["rungs"]}
    assert pairs == {
        (memory_mode, name) for memory_mode in ("float32", "lean", "streamed") for name in ("adamw", "muon")
    }
    for each in found["rungs"]:
        assert each["tokens_per_s"] > 0
        assert each["host_bytes"] > 0
        assert each["predicted_host_bytes"] > 0
        assert (each["loss_gap"] is None) == (each["rung"] == "float32")
        assert (each["copy_wait_share"] is None) == (each["rung"] != "streamed")


def test_memory_mode_with_a_different_loss_fails_and_keeps_its_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    def given(job: Job, notify: object) -> MemoryModeFacts:
        losses = (6.0, 5.5 if job.memory_mode == "lean" else 5.0)
        return MemoryModeFacts(memory_mode=job.memory_mode, optimizer=job.training.recipe.optimizer, losses=losses)

    monkeypatch.setattr("benchmarks.device.memory_modes.measure_in_subprocess", given)
    found = checks.rungs(cpu())
    assert not found["passed"]
    assert "lean with muon" in found["cause"]
    assert "streamed" not in found["cause"]
    assert found["rungs"][1]["loss_gap"] == pytest.approx(0.1)


@LONG
def test_an_adapter_steps_in_both_forms() -> None:
    found = checks.adapter(cpu())
    assert found["nf4"]["loss"] != found["bf16"]["loss"]
    assert found["nf4"]["predicted_bytes"] < found["bf16"]["predicted_bytes"]


@LONG
def test_a_batch_that_does_not_fit_is_cut() -> None:
    assert checks.out_of_memory(cpu()) == {"asked_for": 8, "micro_batch": 2}


@pytest.mark.skipif(any(Path("/dev").glob("nvidia[0-9]*")), reason="this machine may have an accelerator")
@LONG
def test_without_an_accelerator_the_remedy_is_printed(tmp_path: Path) -> None:
    out = tmp_path / "gpu.json"
    done = subprocess.run(
        [sys.executable, "-m", "tests.lab.gpu", "--out", out], capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert "--device cpu" in done.stdout
    document = json.loads(out.read_text())
    assert not document["passed"]
    assert list(document["checks"]) == ["device"]

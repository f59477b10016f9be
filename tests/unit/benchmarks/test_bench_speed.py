"""`tapestry bench` without a subcommand tells users how fast their machine trains, compared with a typical GPU."""

import json
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from benchmarks.device import speed
from benchmarks.device.models import SMOLLM2
from peers.cli.app import app
from peers.demo.settings import PILOT_MODEL
from peers.machine.accelerator import GPU_TFLOPS, Device
from tests.reference.results.table import read

SMOLLM2_PARAMETERS = 134_515_008
TINY = PILOT_MODEL | {"num_hidden_layers": 1, "hidden_size": 32, "intermediate_size": 64, "max_position_embeddings": 16}
TINY_PARAMETERS = 256 * 32 + 4 * 32 * 32 + 3 * 32 * 64 + 3 * 32  # embedding, attention, MLP and norms
SEQUENCE_LENGTH = TINY["max_position_embeddings"]
STEP_S = 4.0
FLOPS_PER_PARAMETER_AND_TOKEN = 6


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder with a tiny model's config, on a machine where each step takes `STEP_S`."""
    (tmp_path / "config.json").write_text(json.dumps(TINY))
    clock = count(step=STEP_S)
    monkeypatch.setattr("benchmarks.device.stepping.process_s", lambda: next(clock))
    monkeypatch.setattr(speed, "_PROGRESS_EVERY_S", 0.0)
    monkeypatch.setattr(speed, "limit_memory", lambda device: None)  # it would limit the following tests too
    monkeypatch.setattr(speed, "allocator_settings", lambda root: {})
    threads = torch.get_num_threads()
    yield tmp_path
    torch.set_num_threads(threads)


def test_the_speed_is_given_in_tokens_in_tflops_and_as_a_share(folder: Path) -> None:
    outcome = CliRunner().invoke(app, ["bench", "--model", str(folder), "--device", "cpu", "--threads", "1", "--json"])
    assert outcome.exit_code == 0, outcome.output

    document = json.loads(outcome.stdout)
    tokens_per_s = document["batch_size"] * SEQUENCE_LENGTH / STEP_S
    assert (document["parameters"], document["sequence_length"]) == (TINY_PARAMETERS, SEQUENCE_LENGTH)
    assert document["threads"] == 1
    assert document["rung"] == "float32"  # that is the memory mode
    assert document["tokens_per_s"] == tokens_per_s
    assert document["tflops"] == pytest.approx(FLOPS_PER_PARAMETER_AND_TOKEN * TINY_PARAMETERS * tokens_per_s / 1e12)
    assert document["gpu_share"] == pytest.approx(document["tflops"] / GPU_TFLOPS)
    assert f"step 2: {tokens_per_s:.0f} tokens/s" in outcome.stderr


def test_the_text_names_the_model_the_prediction_and_the_next_steps(folder: Path) -> None:
    config = folder / "config.json"

    text = CliRunner().invoke(app, ["bench", "--model", str(config), "--device", "cpu"]).stdout

    assert text.startswith(f"This machine trains {config} at ")
    assert "RTX 3060" in text
    assert "(predicted, not measured)" in text
    assert "`tapestry found --tflops 0.001`" in text  # the minimum that `found` accepts
    assert "`tapestry bench --help`" in text


def test_averaging_is_added_to_the_result_and_its_failure_loses_nothing(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    document = speed.run(str(folder), "cpu", 1, lambda _: None)
    notes: list[str] = []

    monkeypatch.setattr("benchmarks.allreduce.run.available_memory_bytes", lambda: 10**6)
    assert speed.with_averaging(document, notes.append) == document
    assert notes[-1].startswith("averaging was not measured (2 peers x 32 MB need about")

    monkeypatch.setattr("benchmarks.allreduce.run.time_whole_node", lambda peers, mb, rounds: 0.25)
    lines = speed.lines(speed.with_averaging(document, notes.append))
    assert "Two peers on it average 32 million parameters a second." in lines


def test_the_default_model_has_short_steps_on_a_cpu_and_full_ones_on_a_gpu() -> None:
    on_cpu = speed.planned_run(json.dumps(SMOLLM2), Device("cpu", "a processor", 2**34, ("fp32",)))
    on_gpu = speed.planned_run(json.dumps(SMOLLM2), Device("cuda", "a card", 2**33, ("bf16",)))

    assert on_cpu.model.parameters == SMOLLM2_PARAMETERS
    assert (on_cpu.training.batch_size, on_cpu.training.sequence_length) == (2, 128)
    assert on_gpu.training.sequence_length == 2048


def test_the_named_gpu_is_the_card_nearest_to_the_planned_speed() -> None:
    """Runs are planned for GPUs with `GPU_TFLOPS`. The stored predictions tell which real card that is."""
    rows = [row for row in read("rungs/cuda.json")["speeds"] if row["run"] == "SmolLM2-135M" and row["is_chosen"]]
    flops_per_token = FLOPS_PER_PARAMETER_AND_TOKEN * SMOLLM2_PARAMETERS
    tflops = {row["card"]: flops_per_token * row["tokens_per_s"] / 1e12 for row in rows}

    assert min(tflops, key=lambda card: abs(tflops[card] - GPU_TFLOPS)) == speed.TYPICAL_GPU
    assert GPU_TFLOPS <= tflops[speed.TYPICAL_GPU] < 1.5 * GPU_TFLOPS


def test_a_model_that_does_not_fit_is_refused_before_it_is_built(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(speed, "available_memory_bytes", lambda: 500_000_000)

    outcome = CliRunner().invoke(app, ["bench", "--device", "cpu"])

    assert outcome.exit_code == 1
    assert outcome.stdout == ""
    assert "training SmolLM2-135M needs about" in outcome.stderr
    assert "500 MB are free" in outcome.stderr


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        (["--model", "no-such-model"], "no-such-model does not exist"),
        (["--model", "."], "config.json"),
        (["--json", "device"], "write the options of `device` after its name"),
    ],
)
def test_wrong_usage_is_named(options: list[str], cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    outcome = CliRunner().invoke(app, ["bench", *options])

    assert outcome.exit_code == 2
    assert cause in outcome.stderr

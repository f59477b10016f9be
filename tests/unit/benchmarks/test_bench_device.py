"""`tapestry bench device` measures the trainer's speed and memory, even on a device where some settings do not fit.

A *micro-batch* is the sequences in one forward pass, and a *memory mode* is a way to store weights and optimizer state.
"""

import json
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

from benchmarks.device import measure as bench
from benchmarks.device import memory_modes
from benchmarks.harness import fingerprint, to_json
from peers.cli.app import app
from peers.demo.settings import PILOT_MODEL
from peers.machine.device import Device
from peers.training.step import model_for
from swarm.charter.manifest import Training
from swarm.errors import UsageError
from tests.long import LONG

CPU = Device("cpu", "a small machine", 2**34, ("fp32",))
TRAINING = Training(batch_size=4, sequence_length=8)


@pytest.fixture(autouse=True)
def measure_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench, "MEASURED_S", 0.0)
    monkeypatch.setattr("gc.collect", lambda: 0)


def make_model(before_pass: Callable[[torch.Tensor], None] = lambda batch: None) -> Any:
    """Return a tiny model with 1,000 tokens, which calls `before_pass` with the batch of each forward pass."""
    model = model_for(json.dumps(PILOT_MODEL | {"num_hidden_layers": 1, "hidden_size": 32, "vocab_size": 1000}))
    model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: before_pass(inputs[0]))
    return model


@pytest.mark.parametrize(
    ("sequences_that_fit", "requested", "micro_batch", "is_memory_limit"),
    [(100, None, TRAINING.batch_size, False), (100, 6, 6, False), (5, 16, 4, True), (0, 4, 0, True)],
)
def test_micro_batch_is_halved_until_it_fits_in_memory(
    sequences_that_fit: int, requested: int | None, micro_batch: int, is_memory_limit: bool
) -> None:
    def limit_memory(batch: torch.Tensor) -> None:
        if len(batch) > sequences_that_fit:
            raise torch.OutOfMemoryError("out of memory")

    result = bench.measure(make_model(limit_memory), CPU, "fp32", TRAINING, requested)

    assert result.micro_batch == micro_batch
    assert result.is_limit == is_memory_limit
    assert (result.tokens_per_s > 0) == (micro_batch > 0)


def test_measured_steps_really_move_the_weights() -> None:
    model = make_model()
    embeddings_before = model.get_input_embeddings().weight.detach().clone()

    bench.measure(model, CPU, "fp32", TRAINING)

    assert not torch.equal(embeddings_before, model.get_input_embeddings().weight)


def test_random_text_has_several_documents_and_uses_the_whole_vocabulary() -> None:
    tokens = bench.random_documents(make_model(), 4, 2048)

    assert tokens.max() > 990
    assert 4 < (tokens == bench.BOUNDARY).sum() < 40


@pytest.mark.parametrize("kind", ["cpu", "cuda"])
def test_sample_model_has_the_vocabulary_of_smollm2(kind: str) -> None:
    config_json = bench.sample_model(Device(kind, "x", 1, ("fp32",))).config_json

    assert json.loads(config_json)["vocab_size"] == 49_152


@LONG
def test_out_of_memory_is_recorded_and_the_rest_is_still_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    def run_out_of_memory_in_fp32(batch: torch.Tensor) -> None:
        if not torch.is_autocast_enabled("cpu"):
            raise RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`")

    def run_out_of_memory(self: torch.optim.AdamW, closure: None = None) -> None:
        raise torch.OutOfMemoryError("out of memory: no room for two moments")

    device = Device("cpu", "a small machine", 2**34, ("fp32", "bf16"))
    model = make_model(run_out_of_memory_in_fp32)

    in_fp32 = bench.measure(model, device, "fp32", TRAINING)
    in_bf16 = bench.measure(model, device, "bf16", TRAINING)

    assert (in_fp32.micro_batch, in_bf16.micro_batch) == (0, TRAINING.batch_size)
    assert not in_fp32.is_checkpointed
    assert not in_bf16.is_checkpointed
    assert bench.measure_optimisers(model, device, TRAINING)[0].cause == ""

    # Now the optimizer's state does not fit either.
    monkeypatch.setattr(torch.optim.AdamW, "step", run_out_of_memory)
    nothing_fits = bench.measure(model, device, "bf16", TRAINING)

    assert nothing_fits.micro_batch == 0
    assert nothing_fits.is_limit
    assert "not even one sequence fits" in bench._format_throughput(nothing_fits, "bf16")
    assert bench.measure_optimisers(model, device, TRAINING)[0].cause == "out of memory"
    assert all(parameter.grad is None for parameter in model.parameters())


def test_memory_mode_that_needs_more_ram_than_available_is_not_started(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_modes, "available_memory_bytes", lambda: 10**9)
    large_model = PILOT_MODEL | {"num_hidden_layers": 24, "hidden_size": 4096, "intermediate_size": 11008}
    job = memory_modes.Job(kind="cpu", config_json=json.dumps(large_model), training=TRAINING, memory_mode="lean")

    facts = memory_modes.measure(job, CPU)

    assert "GB of the machine's memory" in facts.cause
    assert bench._format_memory_mode(facts) == [f"lean mode, adamw: does not run here ({facts.cause})"]


def test_ctrl_c_keeps_the_finished_measurements(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt_second_mode(job: memory_modes.Job, notify: object) -> memory_modes.MemoryModeFacts:
        if job.memory_mode == "lean":
            raise KeyboardInterrupt
        return memory_modes.MemoryModeFacts(
            memory_mode=job.memory_mode, optimizer="adamw", tokens_per_s=1234.0, step_s=1.0
        )

    monkeypatch.setattr(bench, "measure_in_subprocess", interrupt_second_mode)

    as_text = CliRunner().invoke(app, ["bench", "device", "--device", "cpu"])
    as_json = CliRunner().invoke(app, ["bench", "device", "--device", "cpu", "--json"])

    assert as_text.exit_code == 1
    assert as_text.stderr.endswith("tapestry: interrupted\n")
    assert "float32 mode, adamw: 1,234 tokens/s" in as_text.stdout
    assert "the demo's Llama with SmolLM2's vocabulary: 6,885,248 parameters" in as_text.stdout
    document = json.loads(as_json.stdout)
    assert document["interrupted"]
    assert [memory_mode["tokens_per_s"] for memory_mode in document["rungs"]] == [1234.0]


@LONG
def test_a_job_in_its_own_process_shows_progress() -> None:
    job = memory_modes.Job(kind="cpu", config_json=json.dumps(PILOT_MODEL), training=TRAINING, memory_mode="float32")
    progress: list[str] = []

    facts = memory_modes.measure_in_subprocess(job, progress.append)

    assert facts.cause == ""
    assert len(facts.losses) == 3
    assert "  step 2 of 3, to compare losses" in progress
    assert any(f"{facts.tokens_per_s:,.0f} tokens/s" in line for line in progress)


def test_a_cpu_has_no_streamed_memory_mode() -> None:
    with pytest.raises(UsageError, match="--memory-mode lean"):
        bench.run(None, "cpu", None, print, ["streamed"])


def test_other_errors_are_not_mistaken_for_out_of_memory() -> None:
    def fail(batch: torch.Tensor) -> None:
        raise RuntimeError("shapes do not match")

    with pytest.raises(RuntimeError, match="shapes"):
        bench.measure(make_model(fail), CPU, "fp32", TRAINING)


def test_state_bytes_are_those_of_the_tensors_kept() -> None:
    model = nn.Linear(100, 50, bias=False)
    optimiser = torch.optim.AdamW(model.parameters())
    model(torch.ones(1, 100)).sum().backward()
    assert bench.state_bytes(optimiser) == 0

    optimiser.step()

    assert bench.state_bytes(optimiser) == 2 * model.weight.nbytes + 4  # two moments and a step count


def test_an_optimiser_that_does_not_run_says_why_in_json_and_in_text() -> None:
    def make_broken_optimiser() -> torch.optim.Optimizer:
        raise NotImplementedError("no kernel for this device\nmore")

    broken = bench._measure_optimiser("Broken", make_broken_optimiser, nn.Linear(9, 3), CPU)
    requested_micro_batch = 2
    document = bench.Document(
        machine=fingerprint(),
        device=bench.DeviceFacts(kind="cpu", name="x", memory_bytes=1, dtypes=("fp32",), chosen_dtype="fp32"),
        model=bench.ModelFacts(source="the pilot's", parameters=1, sequence_length=8, batch_size=4, vocabulary=1000),
        results=(bench.measure(make_model(), CPU, "fp32", TRAINING, requested_micro_batch),),
        optimisers=(broken,),
    )

    assert (broken.cause, broken.state_bytes) == ("no kernel for this device", 0)
    parsed = json.loads(to_json(document))
    assert parsed["optimisers"][0]["cause"] == "no kernel for this device"
    assert parsed["results"][0]["micro_batch"] == requested_micro_batch
    assert parsed["device"]["kind"] == "cpu"
    text = "\n".join(bench.lines(document))
    assert "Broken: does not run here (no kernel for this device)" in text
    assert "at 2 sequences (more was not asked for) (a peer here uses this)" in text

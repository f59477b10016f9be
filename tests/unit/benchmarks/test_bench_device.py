"""`tapestry bench device`: the trainer's step on a device with little memory, optimiser memory, and the results."""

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
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench, "MEASURED_S", 0.0)
    monkeypatch.setattr("gc.collect", lambda: 0)


def model_that(sees: Callable[[torch.Tensor], None] = lambda tokens_bL: None) -> Any:
    """A tiny model that first shows the tokens of each pass to `sees`."""
    model = model_for(json.dumps(PILOT_MODEL | {"num_hidden_layers": 1, "hidden_size": 32, "vocab_size": 1000}))
    model.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: sees(inputs[0]))
    return model


@pytest.mark.parametrize(
    ("room", "most", "micro_batch", "is_limit"),
    [(100, None, 4, False), (100, 6, 6, False), (5, 16, 4, True), (0, 4, 0, True)],
)
def test_micro_batch_is_halved_until_it_fits_in_memory(
    room: int, most: int | None, micro_batch: int, is_limit: bool
) -> None:
    def sees(tokens_bL: torch.Tensor) -> None:
        if len(tokens_bL) > room:
            raise torch.OutOfMemoryError("out of memory")

    found = bench.measure(model_that(sees), CPU, "fp32", TRAINING, most)
    assert (found.micro_batch, found.is_limit) == (micro_batch, is_limit)
    assert (found.tokens_per_s > 0) == (micro_batch > 0)


def test_steps_move_the_weights_on_documents_of_the_whole_vocabulary() -> None:
    model = model_that()
    before = model.get_input_embeddings().weight.detach().clone()
    bench.measure(model, CPU, "fp32", TRAINING)
    assert not torch.equal(before, model.get_input_embeddings().weight)
    tokens_BL = bench.random_documents(model, 4, 2048)
    assert tokens_BL.max() > 990
    assert 4 < (tokens_BL == bench.BOUNDARY).sum() < 40
    for kind in ("cpu", "cuda"):
        assert json.loads(bench.sample_model(Device(kind, "x", 1, ("fp32",))).config_json)["vocab_size"] == 49_152


@LONG
def test_out_of_memory_is_recorded_and_the_rest_is_still_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sequence fits in bf16, but not in fp32."""

    def sees(tokens_bL: torch.Tensor) -> None:
        if not torch.is_autocast_enabled("cpu"):
            raise RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`")

    def no_room(self: torch.optim.AdamW, closure: None = None) -> None:
        raise torch.OutOfMemoryError("out of memory: no room for two moments")

    device = Device("cpu", "a small machine", 2**34, ("fp32", "bf16"))
    model = model_that(sees)
    found = [bench.measure(model, device, precision, TRAINING) for precision in device.precisions]
    assert [(each.micro_batch, each.is_checkpointed) for each in found] == [(0, False), (4, False)]
    assert bench.measure_optimisers(model, device, TRAINING)[0].cause == ""
    monkeypatch.setattr(torch.optim.AdamW, "step", no_room)
    none = bench.measure(model, device, "bf16", TRAINING)
    assert (none.micro_batch, none.is_limit) == (0, True)
    assert "not even one sequence fits" in bench._format_throughput(none, "bf16")
    assert bench.measure_optimisers(model, device, TRAINING)[0].cause == "out of memory"
    assert all(parameter.grad is None for parameter in model.parameters())


def test_memory_mode_that_needs_more_ram_than_available_is_not_started(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_modes, "available_memory_bytes", lambda: 10**9)
    config = PILOT_MODEL | {"num_hidden_layers": 24, "hidden_size": 4096, "intermediate_size": 11008}
    found = memory_modes.measure(
        memory_modes.Job(kind="cpu", config_json=json.dumps(config), training=TRAINING, memory_mode="lean"), CPU
    )
    assert "GB of the machine's memory" in found.cause
    assert bench._format_memory_mode(found) == [f"lean mode, adamw: does not run here ({found.cause})"]


def test_ctrl_c_keeps_the_finished_measurements(monkeypatch: pytest.MonkeyPatch) -> None:
    def measure_in_subprocess(job: memory_modes.Job, notify: object) -> memory_modes.MemoryModeFacts:
        if job.memory_mode == "lean":
            raise KeyboardInterrupt
        return memory_modes.MemoryModeFacts(
            memory_mode=job.memory_mode, optimizer="adamw", tokens_per_s=1234.0, step_s=1.0
        )

    monkeypatch.setattr(bench, "measure_in_subprocess", measure_in_subprocess)
    for_people = CliRunner().invoke(app, ["bench", "device", "--device", "cpu"])
    assert for_people.exit_code == 1
    assert for_people.stderr.endswith("tapestry: interrupted\n")
    assert "float32 mode, adamw: 1,234 tokens/s" in for_people.stdout
    assert "the demo's Llama with SmolLM2's vocabulary: 6,885,248 parameters" in for_people.stdout

    document = json.loads(CliRunner().invoke(app, ["bench", "device", "--device", "cpu", "--json"]).stdout)
    assert document["interrupted"]
    assert [each["tokens_per_s"] for each in document["rungs"]] == [1234.0]


@LONG
def test_a_job_in_its_own_process_shows_progress() -> None:
    job = memory_modes.Job(kind="cpu", config_json=json.dumps(PILOT_MODEL), training=TRAINING, memory_mode="float32")
    reported: list[str] = []
    facts = memory_modes.measure_in_subprocess(job, reported.append)
    assert facts.cause == ""
    assert len(facts.losses) == 3
    assert "  step 2 of 3, to compare losses" in reported
    assert any(f"{facts.tokens_per_s:,.0f} tokens/s" in line for line in reported)


def test_a_cpu_has_no_streamed_memory_mode() -> None:
    with pytest.raises(UsageError, match="--memory-mode lean"):
        bench.run(None, "cpu", None, print, ["streamed"])


def test_other_errors_are_not_mistaken_for_out_of_memory() -> None:
    def sees(tokens_bL: torch.Tensor) -> None:
        raise RuntimeError("shapes do not match")

    with pytest.raises(RuntimeError, match="shapes"):
        bench.measure(model_that(sees), CPU, "fp32", TRAINING)


def test_state_bytes_are_those_of_the_tensors_kept() -> None:
    model = nn.Linear(100, 50, bias=False)
    optimiser = torch.optim.AdamW(model.parameters())
    model(torch.ones(1, 100)).sum().backward()
    assert bench.state_bytes(optimiser) == 0
    optimiser.step()
    assert bench.state_bytes(optimiser) == 2 * 4 * 5000 + 4  # two moments and a step count


def test_an_optimiser_that_does_not_run_says_why() -> None:
    model = nn.Linear(9, 3)

    def broken() -> torch.optim.Optimizer:
        raise NotImplementedError("no kernel for this device\nmore")

    found = bench._measure_optimiser("Broken", broken, model, CPU)
    assert (found.cause, found.state_bytes) == ("no kernel for this device", 0)
    document = bench.Document(
        machine=fingerprint(),
        device=bench.DeviceFacts(kind="cpu", name="x", memory_bytes=1, dtypes=("fp32",), chosen_dtype="fp32"),
        model=bench.ModelFacts(source="the pilot's", parameters=1, sequence_length=8, batch_size=4, vocabulary=1000),
        results=(bench.measure(model_that(), CPU, "fp32", TRAINING, 2),),
        optimisers=(found,),
    )
    read = json.loads(to_json(document))
    assert read["optimisers"][0]["cause"] == "no kernel for this device"
    assert read["results"][0]["micro_batch"] == 2
    assert read["device"]["kind"] == "cpu"
    text = "\n".join(bench.lines(document))
    assert "Broken: does not run here (no kernel for this device)" in text
    assert "at 2 sequences (more was not asked for) (a peer here uses this)" in text

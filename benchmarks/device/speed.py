"""`tapestry bench` without a subcommand: measures within a minute how many tokens a second this machine trains.

It times the trainer's own step on random weights and tokens. The device, precision, memory mode and threads are those
that `join` would choose for a volunteer, and the batch is the one that `found` plans for this kind of device. Steps are
not compiled, because that takes minutes.

The GPU in the comparison is the one that `found` and `join` plan with, so all three commands use the same scale.
Averaging is timed with real local peers, as in `tapestry bench allreduce`.
"""

import json
import os
import sys
from pathlib import Path

import msgspec
import torch

from benchmarks.device.models import SMOLLM2, SMOLLM2_NAME, read_config
from benchmarks.device.stepping import BOUNDARY, fill_weights, limit_memory, measure_seconds, random_documents
from benchmarks.harness import ELEMENTS_PER_MB, BenchError, Machine, ProgressLog, available_memory_bytes, fingerprint
from peers.founding.default_model import planned_run_for_config
from peers.founding.options import RunOptions
from peers.founding.presets import with_home_link_settings
from peers.founding.throughput import gpu_seconds
from peers.machine.accelerator import CPU_TFLOPS, GPU_TFLOPS, Device, DeviceChoice
from peers.machine.device import probe
from peers.machine.discovery import find
from peers.machine.drivers import allocator_settings
from peers.machine.needs import needs_of
from peers.machine.resources import spare_cores
from peers.machine.trainer_memory import TrainerSetup
from peers.terminal.figures import format_count, format_large_number, format_percent, format_size
from peers.training.memory_modes import MemoryModeSelector
from peers.training.step import InnerStep, StepOptions, model_for
from swarm.charter.manifest import Charter
from swarm.clock import process_s
from swarm.errors import UsageError
from swarm.text.escaping import shell_word

MEASURED_S = 8.0
"""Steps are repeated until this time has passed."""
TYPICAL_GPU = "RTX 3060"
"""The card in benchmarks/results/rungs/cuda.json whose predicted speed is nearest to `GPU_TFLOPS`."""
_PROGRESS_EVERY_S = 2.0
_AVERAGING_PEERS = 2
_AVERAGING_MB = 32
_AVERAGING_ROUNDS = 3


class Gpu(msgspec.Struct, frozen=True, kw_only=True):
    """The typical GPU that this machine is compared with."""

    name: str
    tflops: float
    predicted_tokens_per_s: float


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the measurement."""

    machine: Machine
    model: str
    parameters: int
    device_kind: str
    device_name: str
    devices: int
    """The number of such devices in this machine. One of them was measured."""
    threads: int
    dtype: str
    memory_mode: str = msgspec.field(name="rung")
    batch_size: int
    sequence_length: int
    tokens_per_s: float
    tflops: float
    """The same speed in the unit of `found --tflops`: six operations for each parameter and token."""
    gpu_share: float
    """The speed as a fraction of the typical GPU's."""
    gpu: Gpu
    averaged_parameters_per_s: float | None = None
    """The speed of whole rounds between two peers on this machine, or None if it was not measured."""


def run(model: str | None, choice: DeviceChoice, threads: int | None, notify: ProgressLog) -> Document:
    """Measure the training speed of one device.

    Args:
        model: A config file, a folder or a Hugging Face id. The default is SmolLM2-135M.
        threads: CPU threads. The default is that of a volunteer's peer.

    Raises:
        UsageError, ModelError: The model cannot be found or built.
        DeviceError: The accelerator does not start, or the model does not fit on it.
        BenchError: The machine has too little free memory for the model.
    """
    machine = fingerprint()
    name = SMOLLM2_NAME if model is None else model
    config_json = json.dumps(SMOLLM2) if model is None else read_config(model)

    notify("looking for a GPU")
    discovered = find(choice)
    os.environ.update(allocator_settings(Path("/")) | os.environ)  # the user's own settings win
    device = probe(discovered.kind)
    if not threads:
        threads = spare_cores() if device.kind == "cpu" else 1
    torch.set_num_threads(threads)

    notify(f"building {name} on the {_format_device(device.kind, device.name, threads)}")
    charter = planned_run(config_json, device)
    step = _build_step(name, charter, device)
    tokens_per_s = _measure_tokens_per_s(step, notify)

    parameters = charter.model.parameters
    gpu = Gpu(name=TYPICAL_GPU, tflops=GPU_TFLOPS, predicted_tokens_per_s=1 / gpu_seconds(parameters, 1))
    gpu_share = tokens_per_s / gpu.predicted_tokens_per_s
    return Document(
        machine=machine,
        model=name,
        parameters=parameters,
        device_kind=device.kind,
        device_name=device.name,
        devices=discovered.count,
        threads=threads,
        dtype=device.precision,
        memory_mode=step.memory_mode,
        batch_size=charter.training.batch_size,
        sequence_length=charter.training.sequence_length,
        tokens_per_s=tokens_per_s,
        tflops=gpu_share * gpu.tflops,
        gpu_share=gpu_share,
        gpu=gpu,
    )


def with_averaging(document: Document, notify: ProgressLog) -> Document:
    """Return the document with the speed of averaging, if this machine can measure that."""
    if sys.platform != "linux":
        return document
    from benchmarks.allreduce.run import time_whole_node  # its measurements need /proc and netlink

    notify(f"averaging {_AVERAGING_MB} MB between {_AVERAGING_PEERS} local peers")
    try:
        round_s = time_whole_node(_AVERAGING_PEERS, _AVERAGING_MB, _AVERAGING_ROUNDS)
    except (BenchError, UsageError, OSError) as error:  # the speed of training is still worth showing
        notify(f"averaging was not measured ({error}): `tapestry bench allreduce` has options for that")
        return document
    return msgspec.structs.replace(document, averaged_parameters_per_s=_AVERAGING_MB * ELEMENTS_PER_MB / round_s)


def planned_run(config_json: str, device: Device) -> Charter:
    """Return the run that `found` plans for peers with this kind of device, with AdamW as for an open model."""
    tflops = CPU_TFLOPS if device.kind == "cpu" else GPU_TFLOPS
    draft = planned_run_for_config(config_json, "adamw")
    return with_home_link_settings(draft, RunOptions(tflops=tflops, inner_optimizer="adamw"))


def _build_step(name: str, charter: Charter, device: Device) -> InnerStep:
    """Build the model and its step in the memory mode that a peer would choose.

    Raises:
        BenchError: The machine has too little free memory.
    """
    free_bytes = available_memory_bytes()
    setup = TrainerSetup(
        on_accelerator=device.kind != "cpu",
        device_bytes=device.memory_bytes,
        device_free_bytes=device.free_bytes or 0,
        has_bf16="bf16" in device.precisions,
        has_fp16="fp16" in device.precisions,
        is_integrated=device.is_integrated,
        memory_bytes=free_bytes,
    )
    needed_bytes = needs_of(charter, setup).trainer_bytes
    if needed_bytes > free_bytes:
        raise BenchError(
            f"training {name} needs about {format_size(needed_bytes)} of memory, and {format_size(free_bytes)} "
            "are free: close other programs, or name a smaller model with --model"
        )

    limit_memory(device)
    mode_selector = MemoryModeSelector(charter, setup, device)
    model = model_for(charter.model.config_json, memory_mode=mode_selector.memory_mode)
    is_weightless = mode_selector.memory_mode != "float32"  # the other modes build the model without initial values
    options = StepOptions(mode_selector=mode_selector, host_bytes=mode_selector.host_bytes, boundary=BOUNDARY)
    step = InnerStep(model, charter.training, device, options)
    if is_weightless:
        fill_weights(model, device.kind)
    return step


def _measure_tokens_per_s(step: InnerStep, notify: ProgressLog) -> float:
    """Return the tokens a second of whole steps, after a short step that warms up."""
    training = step.training
    tokens_BL = random_documents(step.model, training.batch_size, training.sequence_length)
    step_tokens = training.batch_size * training.sequence_length

    # The first step allocates the optimizer's state. On an accelerator it also finds the micro-batch that fits, which
    # takes two of them because the second one runs beside the gradients of the first.
    notify("warming up")
    warm_up_rows = 1 if step.device.kind == "cpu" else 2 * step.accumulator.micro_batch
    step(tokens_BL[:warm_up_rows])

    notify(f"timing steps of {step_tokens:,} tokens for about {MEASURED_S:.0f} seconds")
    reported_s = process_s()

    def report(steps: int, step_s: float) -> None:
        nonlocal reported_s
        if process_s() - reported_s >= _PROGRESS_EVERY_S:
            reported_s = process_s()
            notify(f"  step {steps}: {_format_rate(step_tokens / step_s)} tokens/s")

    mean_step_s = measure_seconds(lambda: step(tokens_BL), step.device, MEASURED_S, report)
    return step_tokens / mean_step_s


def lines(document: Document) -> list[str]:
    """Format the result for the terminal."""
    gpu = document.gpu
    share = format_percent(document.gpu_share) if document.gpu_share < 1 else f"{document.gpu_share:,.0%}"
    device = _format_device(document.device_kind, document.device_name, document.threads)
    details = [
        f"Model:    {document.model}, {format_large_number(document.parameters)} parameters, "
        f"steps of {document.batch_size} x {document.sequence_length:,} tokens",
        f"Device:   {device}, {document.dtype}",
        f"Compared: {gpu.tflops:g} TFLOP/s, roughly an {gpu.name}: "
        f"{_format_rate(gpu.predicted_tokens_per_s)} tokens/s (predicted, not measured)",
    ]
    if document.memory_mode != "float32":
        details.append(f"The model is in the slower {document.memory_mode} mode, which saves memory.")
    if document.device_kind != "cpu":
        details.append("A peer also compiles its steps, which usually makes a GPU faster than this.")
    if document.devices > 1:
        details.append(f"These figures are for one of this machine's {document.devices} devices. A peer uses all.")

    rounded_tflops = float(f"{document.tflops:.2g}")  # two significant digits
    tflops = f"{max(0.001, rounded_tflops):g}"
    summary = [
        f"This machine trains {document.model} at {_format_rate(document.tokens_per_s)} tokens/s.",
        f"That is {share} of the predicted speed of a typical gaming GPU.",
    ]
    if document.averaged_parameters_per_s:
        millions = document.averaged_parameters_per_s / 1e6
        summary.append(f"Two peers on it average {_format_rate(millions)} million parameters a second.")
    return [
        *summary,
        "",
        *details,
        "",
        f"To plan a run for devices like this one, use `tapestry found --tflops {shell_word(tflops)}`.",
        "`tapestry bench device` measures more, and `tapestry bench --help` lists all benchmarks.",
    ]


def _format_device(kind: str, name: str, threads: int) -> str:
    return f"CPU ({name}) with {format_count(threads, 'thread')}" if kind == "cpu" else name


def _format_rate(tokens_per_s: float) -> str:
    return f"{tokens_per_s:,.0f}" if tokens_per_s >= 10 else f"{tokens_per_s:.2g}"

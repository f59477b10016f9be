"""Measures the trainer's step in one memory mode: its speed, its actual and predicted memory, and its first losses.

Each job runs in its own process, so that the process's peak memory is the job's. All jobs of a model start from the
same weights and repeat the same batch, which makes their losses comparable. No step is compiled, because the streamed
mode's cannot be.

A *memory mode* is the way in which the trainer holds the model. From the "highest" to the lowest, they are plain
`float32`, `lean`, which uses fewer bits, and `streamed`, which keeps the model in the host's memory and copies layers
to the GPU as needed.
"""

import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Generator, Sequence
from contextlib import contextmanager, nullcontext
from unittest.mock import patch

import msgspec
import psutil
import torch
from msgspec.structs import replace

from benchmarks.device.stepping import (
    BOUNDARY,
    fill_weights,
    limit_memory,
    measure_seconds,
    random_documents,
    reset_peak,
    without_copies,
)
from benchmarks.harness import ProgressLog, available_memory_bytes
from benchmarks.workers import process_group
from peers.machine.accelerator import Device, MemoryMode
from peers.machine.device import NoMemoryError, peak_bytes, probe
from peers.machine.needs import Needs, needs_of
from peers.machine.trainer_memory import DRIVER_BYTES, TrainerSetup
from peers.models.model import build
from peers.models.progress import report_nothing
from peers.models.weights import weightless
from peers.training.step import InnerStep, StepOptions, model_for
from peers.training.streamed.accumulator import StreamedAccumulator
from swarm.charter.manifest import Charter, Founders, Genesis, RunTable, Training
from swarm.charter.model import Model

MEASURED_S = 1.0
"""How long each timed part of a step is repeated for."""
_COMPARED_STEPS = 3
_MEMORY_POLL_S = 0.02
_PROGRESS_PREFIX = "progress: "
_PINNING_REFUSAL = "this measurement refuses pinned memory"


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """One measurement: a model, its training settings and a memory mode, on one kind of device."""

    kind: str
    config_json: str
    training: Training
    memory_mode: MemoryMode
    refuses_pinning: bool = False
    """Whether to simulate a system that refuses pinned memory, as WSL and some containers do."""


class MemoryModeFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The measurements of inner steps in one memory mode, in the precision that a peer would choose."""

    memory_mode: str = msgspec.field(name="rung")
    optimizer: str
    cause: str = ""
    """Why the mode does not run here. Empty if it does."""
    tokens_per_s: float = 0.0
    micro_batch: int = 0
    step_s: float = 0.0
    optimizer_s: float = 0.0
    """The part of a step after the forward and backward passes. In streamed mode it includes the copies of weights and
    optimizer state."""
    copy_wait_share: float | None = None
    """In streamed mode, the time that copies add to the passes, as a share of a whole step."""
    pinning_refusal: str = ""
    peak_bytes: int | None = None
    """The peak size of the tensors on the device during the timed steps. None where torch does not count them."""
    least_bytes: int | None = None
    """The same peak for the smallest possible step: one sequence, with activation checkpointing."""
    predicted_bytes: int = 0
    """The prediction of `least_bytes`."""
    host_bytes: int = 0
    """The peak of the process's anonymous and shared memory."""
    predicted_host_bytes: int = 0
    losses: tuple[float, ...] = ()
    """The losses of the first steps."""
    loss_gap: float | None = None
    """The largest relative difference between `losses` and those of the highest working mode with the same optimizer.
    None for that mode itself."""


def measure_in_subprocess(job: Job, notify: ProgressLog) -> MemoryModeFacts:
    """Run `measure` in a new process. If the process fails, the result records why.

    The process reads the job from standard input, prints lines of progress, and prints its result as the last line.
    """
    notify(f"{job.memory_mode} mode, {job.training.recipe.optimizer}: starting")
    command = [sys.executable, "-P", "-m", __name__]
    with tempfile.TemporaryFile() as job_file, tempfile.TemporaryFile() as error_file:
        job_file.write(msgspec.json.encode(job))
        job_file.seek(0)

        last_line = ""
        with subprocess.Popen(command, stdin=job_file, stdout=subprocess.PIPE, stderr=error_file) as process:
            assert process.stdout is not None
            try:
                for line in process.stdout:
                    last_line = line.decode(errors="replace").rstrip()
                    if last_line.startswith(_PROGRESS_PREFIX):
                        notify(f"  {last_line.removeprefix(_PROGRESS_PREFIX)}")
            except KeyboardInterrupt:
                process.kill()
                process.wait()
                raise

        if process.returncode == 0:
            return msgspec.json.decode(last_line, type=MemoryModeFacts)
        if process.returncode > 0:  # a negative code means that a signal killed the process
            error_file.seek(0)
            error_lines = error_file.read().decode(errors="replace").strip().splitlines()
            if error_lines:
                return _failure(job, error_lines[-1])
    return _failure(job, f"its process ended with {process.returncode}")


def measure(job: Job, device: Device, notify: ProgressLog = report_nothing) -> MemoryModeFacts:
    """Measure a job in this process. If there is too little memory, the result records that."""
    needs = _predict_needs(job, device)
    if needs.trainer_bytes > _host_bytes() + available_memory_bytes():
        return _failure(job, f"it needs about {needs.trainer_bytes / 1e9:.1f} GB of the machine's memory")

    refuse_pinning = patch.object(torch.Tensor, "pin_memory", side_effect=RuntimeError(_PINNING_REFUSAL))
    pinning = refuse_pinning if job.refuses_pinning else nullcontext()
    try:
        with _watch_host_memory() as host_peak, pinning:
            facts = _measure_steps(job, device, notify)
    except NoMemoryError as error:
        return _failure(job, f"no memory for {error.what}")

    predicted_bytes = max(0, needs.accelerator_bytes - DRIVER_BYTES)
    return replace(
        facts,
        host_bytes=host_peak.size_bytes,
        predicted_host_bytes=needs.trainer_bytes,
        predicted_bytes=predicted_bytes,
    )


def add_loss_gaps(results: Sequence[MemoryModeFacts]) -> tuple[MemoryModeFacts, ...]:
    """Return the results with their `loss_gap` filled in. Higher memory modes must come first."""
    reference_by_optimizer: dict[str, MemoryModeFacts] = {}
    for facts in results:
        if not facts.cause:
            reference_by_optimizer.setdefault(facts.optimizer, facts)

    def loss_gap(facts: MemoryModeFacts) -> float | None:
        if facts.cause:
            return None
        reference = reference_by_optimizer[facts.optimizer]
        if facts is reference:
            return None
        return max(abs(loss / expected - 1) for loss, expected in zip(facts.losses, reference.losses, strict=True))

    return tuple(replace(facts, loss_gap=loss_gap(facts)) for facts in results)


def _measure_steps(job: Job, device: Device, notify: ProgressLog) -> MemoryModeFacts:
    """Build the job's model, and measure everything but the host's memory."""
    training = job.training
    model = model_for(job.config_json, memory_mode=job.memory_mode)
    step = InnerStep(model, training, device, StepOptions(memory_mode=job.memory_mode, boundary=BOUNDARY))
    fill_weights(model, device.kind)
    accumulator = step.accumulator
    tokens_BL = random_documents(model, training.batch_size, training.sequence_length)

    losses: list[float] = []
    for number in range(1, _COMPARED_STEPS + 1):
        notify(f"step {number} of {_COMPARED_STEPS}, to compare losses")
        losses.append(float(step(tokens_BL)))

    notify("timing whole steps")
    reset_peak(device)  # attempts that ran out of memory have filled the device
    step_s = measure_seconds(lambda: step(tokens_BL), device, MEASURED_S)
    facts = MemoryModeFacts(
        memory_mode=job.memory_mode,
        optimizer=training.recipe.optimizer,
        tokens_per_s=training.batch_size * training.sequence_length / step_s,
        micro_batch=accumulator.micro_batch,
        step_s=step_s,
        peak_bytes=peak_bytes(device),
        losses=tuple(losses),
    )

    notify(f"{facts.tokens_per_s:,.0f} tokens/s; timing the passes without the optimizer")
    passes_s = measure_seconds(lambda: accumulator.backward(tokens_BL), device, MEASURED_S)
    if isinstance(accumulator, StreamedAccumulator):
        with without_copies():
            computing_s = measure_seconds(lambda: accumulator.backward(tokens_BL), device, MEASURED_S)
        copy_wait_share = max(0.0, passes_s - computing_s) / step_s
        facts = replace(facts, copy_wait_share=copy_wait_share, pinning_refusal=accumulator.copies.refusal)

    notify("measuring the step that needs least memory")
    accumulator.setting = (1, True)  # one sequence at a time, with activation checkpointing
    reset_peak(device)
    step(tokens_BL[:1])
    return replace(facts, optimizer_s=max(0.0, step_s - passes_s), least_bytes=peak_bytes(device))


def _failure(job: Job, cause: str) -> MemoryModeFacts:
    return MemoryModeFacts(memory_mode=job.memory_mode, optimizer=job.training.recipe.optimizer, cause=cause)


def _predict_needs(job: Job, device: Device) -> Needs:
    """Predict the memory of a trainer that makes the job's steps and keeps nothing else for its run."""
    with weightless():
        parameters = sum(parameter.numel() for parameter in build(job.config_json).parameters())
    charter = Charter(
        run=RunTable(name="bench", created=0, expires=1),
        model=Model(parameters=parameters, schema_digest="", state_digest="", config_json=job.config_json),
        training=replace(job.training, mode="diloco", waits=True),
        regions=(),
        members=(),
        founders=Founders(keys=(), threshold=1),
        genesis=Genesis(peers=()),
    )
    on_accelerator = device.kind != "cpu" or job.memory_mode == "streamed"
    setup = TrainerSetup(on_accelerator=on_accelerator, device_bytes=device.memory_bytes, memory_mode=job.memory_mode)
    return needs_of(charter, setup)


class _Peak:
    """The largest memory use that has been seen so far."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes


@contextmanager
def _watch_host_memory() -> Generator[_Peak]:
    """Track the peak of `_host_bytes` by polling it in a thread, because the kernel keeps no such peak."""
    peak = _Peak(_host_bytes())
    ended = threading.Event()

    def watch() -> None:
        while not ended.wait(_MEMORY_POLL_S):
            peak.size_bytes = max(peak.size_bytes, _host_bytes())

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield peak
    finally:
        ended.set()


def _host_bytes() -> int:
    """Return this process's anonymous and shared memory. Outside Linux, the figure includes mapped libraries."""
    return process_group.memory_bytes([os.getpid()]) or psutil.Process().memory_info().rss


def main() -> None:
    """Measure the job on standard input. This is the child process of `measure_in_subprocess`."""
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=Job)
    device = probe(job.kind)
    limit_memory(device)
    facts = measure(job, device, lambda text: print(_PROGRESS_PREFIX + text, flush=True))
    print(msgspec.json.encode(facts).decode(), flush=True)


if __name__ == "__main__":
    main()

"""Measures the trainer's step in one memory mode: speed, memory beside its prediction, and the first losses.

Each job has a process of its own, whose peak of host memory is that of the job. All jobs of a model begin with the same
weights, and repeat the same batch. Steps are not compiled, since the streamed mode's cannot be.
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
from peers.models.model import build, quiet
from peers.models.weights import weightless
from peers.training.step import InnerStep, StepOptions, model_for
from peers.training.streamed.accumulator import StreamedAccumulator
from swarm.charter.manifest import Charter, Founders, Genesis, RunTable, Training
from swarm.charter.model import Model

MEASURED_S = 1.0
"""Each timed part of a step is repeated for so long."""
_COMPARED_STEPS = 3
_WATCH_S = 0.02
_PROGRESS_PREFIX = "progress: "
_REFUSED = "this measurement refuses pinned memory"


class Job(msgspec.Struct, frozen=True, kw_only=True):
    kind: str
    config_json: str
    training: Training
    memory_mode: MemoryMode
    refuses_pinning: bool = False
    """As WSL and some containers do."""


class MemoryModeFacts(msgspec.Struct, frozen=True, kw_only=True):
    """Inner steps in one memory mode, in the precision that a peer would choose."""

    memory_mode: str = msgspec.field(name="rung")
    optimizer: str
    cause: str = ""
    """Why it does not run here; empty if it does."""
    tokens_per_s: float = 0.0
    micro_batch: int = 0
    step_s: float = 0.0
    optimizer_s: float = 0.0
    """The part of a step after the passes. In streamed mode it holds the copies of weights and states."""
    copy_wait_share: float | None = None
    """Of a streamed step: the time by which its passes are longer than the same passes without copies."""
    pinning_refusal: str = ""
    peak_bytes: int | None = None
    """Of the tensors on the device, at this speed; None where torch does not count them."""
    least_bytes: int | None = None
    """The same in the step that needs least: one sequence, with activation checkpointing."""
    predicted_bytes: int = 0
    """The prediction of `least_bytes`."""
    host_bytes: int = 0
    """The peak of the process's anonymous and shared memory."""
    predicted_host_bytes: int = 0
    losses: tuple[float, ...] = ()
    """Of the first steps."""
    loss_gap: float | None = None
    """Their largest relative distance from those of the highest mode with this optimizer; None for that memory mode."""


def measure_in_subprocess(job: Job, say: ProgressLog) -> MemoryModeFacts:
    """As `measure`, in a new process. If that fails, the result names the cause.

    The process prints lines of progress, and then its result as the last line.
    """
    say(f"{job.memory_mode} mode, {job.training.recipe.optimizer}: starting")
    command = [sys.executable, "-P", "-m", __name__]
    with tempfile.TemporaryFile() as job_file, tempfile.TemporaryFile() as errors:
        job_file.write(msgspec.json.encode(job))
        job_file.seek(0)
        last_line = ""
        with subprocess.Popen(command, stdin=job_file, stdout=subprocess.PIPE, stderr=errors) as process:
            assert process.stdout is not None
            try:
                for line in process.stdout:
                    last_line = line.decode(errors="replace").rstrip()
                    if last_line.startswith(_PROGRESS_PREFIX):
                        say(f"  {last_line.removeprefix(_PROGRESS_PREFIX)}")
            except KeyboardInterrupt:
                process.kill()
                process.wait()
                raise
        if process.returncode == 0:
            return msgspec.json.decode(last_line, type=MemoryModeFacts)
        errors.seek(0)
        said = errors.read().decode(errors="replace").strip().splitlines() if process.returncode > 0 else []
    return _failed(job, said[-1] if said else f"its process ended with {process.returncode}")


def measure(job: Job, device: Device, say: ProgressLog = quiet) -> MemoryModeFacts:
    needs = _predicted(job, device)
    if needs.trainer_bytes > _host_bytes() + available_memory_bytes():
        return _failed(job, f"it needs about {needs.trainer_bytes / 1e9:.1f} GB of the machine's memory")
    no_pinning = patch.object(torch.Tensor, "pin_memory", side_effect=RuntimeError(_REFUSED))
    try:
        with _watching_host() as seen_bytes, no_pinning if job.refuses_pinning else nullcontext():
            facts = _steps(job, device, say)
    except NoMemoryError as error:
        return _failed(job, f"no memory for {error.what}")
    predicted_bytes = max(0, needs.accelerator_bytes - DRIVER_BYTES)
    return replace(
        facts, host_bytes=max(seen_bytes), predicted_host_bytes=needs.trainer_bytes, predicted_bytes=predicted_bytes
    )


def add_loss_gaps(results: Sequence[MemoryModeFacts]) -> tuple[MemoryModeFacts, ...]:
    """The same results with their `loss_gap`. Higher memory modes must come first."""
    highest = {each.optimizer: each for each in reversed(results) if not each.cause}

    def gap(facts: MemoryModeFacts) -> float | None:
        if facts.cause or facts is (first := highest[facts.optimizer]):
            return None
        return max(abs(loss / other - 1) for loss, other in zip(facts.losses, first.losses, strict=True))

    return tuple(replace(each, loss_gap=gap(each)) for each in results)


def _steps(job: Job, device: Device, say: ProgressLog) -> MemoryModeFacts:
    training, model = job.training, model_for(job.config_json, memory_mode=job.memory_mode)
    step = InnerStep(model, training, device, StepOptions(memory_mode=job.memory_mode, boundary=BOUNDARY))
    fill_weights(model, device.kind)
    accumulator, tokens_BL = step.accumulator, random_documents(model, training.batch_size, training.sequence_length)
    losses: list[float] = []
    for number in range(1, _COMPARED_STEPS + 1):
        say(f"step {number} of {_COMPARED_STEPS}, to compare losses")
        losses.append(float(step(tokens_BL)))
    say("timing whole steps")
    reset_peak(device)  # the attempts that failed have filled the device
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
    say(f"{facts.tokens_per_s:,.0f} tokens/s; timing the passes without the optimizer")
    passes_s = measure_seconds(lambda: accumulator.backward(tokens_BL), device, MEASURED_S)
    if isinstance(accumulator, StreamedAccumulator):
        with without_copies():
            computing_s = measure_seconds(lambda: accumulator.backward(tokens_BL), device, MEASURED_S)
        share = max(0.0, passes_s - computing_s) / step_s
        facts = replace(facts, copy_wait_share=share, pinning_refusal=accumulator.copies.refusal)
    say("measuring the step that needs least memory")
    accumulator.setting = (1, True)
    reset_peak(device)
    step(tokens_BL[:1])
    return replace(facts, optimizer_s=max(0.0, step_s - passes_s), least_bytes=peak_bytes(device))


def _failed(job: Job, cause: str) -> MemoryModeFacts:
    return MemoryModeFacts(memory_mode=job.memory_mode, optimizer=job.training.recipe.optimizer, cause=cause)


def _predicted(job: Job, device: Device) -> Needs:
    """The needs of a trainer that makes such steps, and keeps nothing else for its run."""
    with weightless():
        parameters = sum(each.numel() for each in build(job.config_json).parameters())
    charter = Charter(
        run=RunTable(name="bench", created=0, expires=1),
        model=Model(parameters=parameters, schema_digest="", state_digest="", config_json=job.config_json),
        training=replace(job.training, mode="diloco", waits=True),
        regions=(),
        members=(),
        founders=Founders(keys=(), threshold=1),
        genesis=Genesis(peers=()),
    )
    is_apart = device.kind != "cpu" or job.memory_mode == "streamed"
    return needs_of(
        charter, TrainerSetup(on_accelerator=is_apart, device_bytes=device.memory_bytes, memory_mode=job.memory_mode)
    )


@contextmanager
def _watching_host() -> Generator[list[int]]:
    """Gives a list with the most that `_host_bytes` has been. The kernel keeps no such peak."""
    seen_bytes, ended = [_host_bytes()], threading.Event()

    def watch() -> None:
        while not ended.wait(_WATCH_S):
            seen_bytes[0] = max(seen_bytes[0], _host_bytes())

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield seen_bytes
    finally:
        ended.set()


def _host_bytes() -> int:
    """Outside Linux it counts mapped libraries too."""
    return process_group.memory_bytes([os.getpid()]) or psutil.Process().memory_info().rss


def main() -> None:
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=Job)
    device = probe(job.kind)
    limit_memory(device)
    facts = measure(job, device, lambda text: print(_PROGRESS_PREFIX + text, flush=True))
    print(msgspec.json.encode(facts).decode(), flush=True)


if __name__ == "__main__":
    main()

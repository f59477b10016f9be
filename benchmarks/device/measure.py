"""`tapestry bench device`: measures how well this machine can train a model, using the trainer's own step.

A *memory mode* is the way in which the trainer holds the model: in plain float32, in fewer bits (*lean*), or in the
host's memory, from where layers are copied to the GPU as needed (*streamed*). For each mode, this measures the speed,
the memory and the first losses (`memory_modes.py`). In float32 mode it also measures two more things:

- for each precision that the device supports, the micro-batch that the trainer settles on and its tokens per second;
- for each kind of optimizer state, whether it works here, its size, and the time of an optimizer step.

The input is random tokens from the model's vocabulary, packed as documents. If something cannot run here, the result
records why.
"""

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, get_args

import msgspec
import torch

from benchmarks.device.memory_modes import Job, MemoryModeFacts, add_loss_gaps, measure_in_subprocess
from benchmarks.device.models import SMOLLM2, SMOLLM2_NAME
from benchmarks.device.stepping import (
    BOUNDARY,
    Link,
    limit_memory,
    measure_link,
    measure_seconds,
    random_documents,
    reset_peak,
)
from benchmarks.harness import Machine, ProgressLog, fingerprint
from peers.demo.settings import PILOT_MODEL
from peers.founding.hyperparameters import usual_optimizer_settings
from peers.machine.accelerator import Device, DeviceChoice, MemoryMode, Precision
from peers.machine.device import NoMemoryError, cause_of, is_out_of_memory, peak_bytes, probe, release_memory
from peers.machine.discovery import find
from peers.models.weights import weightless
from peers.training.inner_optimizer import inner_optimizer
from peers.training.step import InnerStep, StepOptions, model_for
from swarm.charter import files
from swarm.charter.manifest import Training
from swarm.errors import CharterError, DeviceError, UsageError

VOCABULARY_SIZE = 49_152
"""The size of SmolLM2's vocabulary. A real vocabulary matters because the loss is the most expensive part of a small
model, but would cost almost nothing with 256 tokens."""
MEASURED_S = 2.0
"""How long steps are repeated for, after one warm-up step."""
_GIB = 2**30


class ModelToMeasure(msgspec.Struct, frozen=True, kw_only=True):
    """A model's config, and the settings with which it is trained."""

    config_json: str
    training: Training
    source: str
    """Where the model comes from, such as "the charter's"."""
    name: str = ""


class DeviceFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The device that was measured."""

    kind: str
    name: str
    memory_bytes: int
    dtypes: tuple[str, ...]
    chosen_dtype: str
    """The precision that `tapestry join` would compute in."""


class ModelFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The model and the batch that were measured."""

    source: str
    name: str = ""
    """The name of the sample model. Empty for a charter's model."""
    parameters: int
    sequence_length: int
    batch_size: int
    vocabulary: int


class Throughput(msgspec.Struct, frozen=True, kw_only=True):
    """The speed and memory of inner steps in one precision."""

    dtype: str
    micro_batch: int
    """The sequences in a micro-batch, or 0 if not even one fits."""
    is_limit: bool
    """Whether memory limited the micro-batch. Otherwise the requested size did fit."""
    tokens_per_s: float
    peak_bytes: int | None
    """The peak memory on an accelerator. None on a CPU, whose allocator does not report it."""
    is_checkpointed: bool = False
    """Whether activation checkpointing was used."""
    compiling: str = ""
    """The trainer's report on compiling its step. Empty if it did not try."""


class OptimiserFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The size of one optimizer's state and the time of its step."""

    name: str
    cause: str
    """Why the optimizer does not run here. Empty if it does."""
    state_bytes: int
    step_s: float


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `tapestry bench device`."""

    machine: Machine
    device: DeviceFacts
    model: ModelFacts
    results: tuple[Throughput, ...]
    optimisers: tuple[OptimiserFacts, ...]
    """Like `results`, these are measured in float32 mode, and are empty if that mode did not run."""
    memory_modes: tuple[MemoryModeFacts, ...] = msgspec.field(default=(), name="rungs")
    link: Link | None = None
    """The speed of copies between the host and the device. None on a CPU."""
    interrupted: bool = False
    """Whether Ctrl+C ended the benchmark. The document then holds the measurements that had finished."""


def run(
    charter: Path | None,
    choice: DeviceChoice,
    max_micro_batch: int | None,
    notify: ProgressLog,
    memory_modes: Sequence[MemoryMode] = (),
) -> Document:
    """Measure one device of this machine.

    Args:
        charter: The charter whose model is measured. Without one, `sample_model` is measured with both optimizers.
        max_micro_batch: The micro-batch to try first in each precision. The default is the trainer's own.
        memory_modes: The memory modes to measure. The default is all that the device supports.

    Raises:
        DeviceError: An accelerator does not start, the requested one is missing, or the model does not fit.
        CharterError, ModelError: The charter or its model cannot be used.
        UsageError: The device does not support a requested memory mode.
    """
    from_charter = None if charter is None else charter_model(charter)
    # `find` explains why a device does not start, and takes none of its memory.
    device = find(choice)
    if device.kind == "cpu" and "streamed" in memory_modes:
        raise UsageError(
            "the streamed mode needs an accelerator: on a CPU, take --memory-mode float32 or --memory-mode lean"
        )

    if from_charter is None:
        subject = sample_model(device)
        trainings = with_each_optimizer(subject.training)
    else:
        subject = from_charter
        trainings = [subject.training]
    model_facts = _describe_model(subject)
    notify(f"{device.kind}: {device.name}; {_format_model(model_facts)}")
    if not memory_modes:
        memory_modes = ("float32", "lean") if device.kind == "cpu" else get_args(MemoryMode)

    machine = fingerprint()
    measurements = _Measurements(device, subject, notify)
    interrupted = False
    try:
        measurements.measure_memory_modes(trainings, memory_modes)
        measurements.open_device()
        # If no mode has worked, float32 is still tried here, provided that it was requested.
        working_modes = {result.memory_mode for result in measurements.memory_modes if not result.cause}
        if "float32" in (working_modes or memory_modes):
            measurements.measure_float32_mode(max_micro_batch)
    except KeyboardInterrupt:
        if not measurements.memory_modes:
            raise
        interrupted = True

    return Document(
        machine=machine,
        device=_describe_device(measurements.device),
        model=model_facts,
        results=tuple(measurements.throughputs),
        optimisers=measurements.optimisers,
        memory_modes=add_loss_gaps(measurements.memory_modes),
        link=measurements.link,
        interrupted=interrupted,
    )


class _Measurements:
    """Makes the measurements one by one, and keeps each as it finishes, so that Ctrl+C does not lose it."""

    def __init__(self, device: Device, subject: ModelToMeasure, notify: ProgressLog) -> None:
        self.device = device
        self._subject = subject
        self._notify = notify
        self.memory_modes: list[MemoryModeFacts] = []
        self.link: Link | None = None
        self.throughputs: list[Throughput] = []
        self.optimisers: tuple[OptimiserFacts, ...] = ()

    def measure_memory_modes(self, trainings: Sequence[Training], memory_modes: Sequence[MemoryMode]) -> None:
        """Measure every memory mode with every optimizer, each in a process of its own."""
        jobs = [
            Job(kind=self.device.kind, config_json=self._subject.config_json, training=training, memory_mode=mode)
            for training in trainings
            for mode in memory_modes
        ]
        for number, job in enumerate(jobs, start=1):
            self._notify(f"measurement {number} of {len(jobs)}")
            self.memory_modes.append(measure_in_subprocess(job, self._notify))

    def open_device(self) -> None:
        """Start the device in this process, and time copies to it. Its driver takes memory from any later process."""
        self.device = probe(self.device.kind)
        limit_memory(self.device)
        if self.device.kind != "cpu":
            self.link = measure_link(self.device)

    def measure_float32_mode(self, max_micro_batch: int | None) -> None:
        """Time steps in each precision, and then the optimizers."""
        device = self.device
        training = self._subject.training
        model = model_for(self._subject.config_json)
        for precision in device.precisions:
            # A trainer on an accelerator compiles at its start, and only its own precision is worth that wait.
            compiles = device.kind != "cpu" and precision == device.precision
            notice = "compiling, which can take minutes, and " if compiles else ""
            self._notify(f"{precision}: {notice}timing steps")
            self.throughputs.append(measure(model, device, precision, training, max_micro_batch, compiles=compiles))
        self._notify("timing the optimizers")
        self.optimisers = measure_optimisers(model, device, training)


def _describe_device(device: Device) -> DeviceFacts:
    return DeviceFacts(
        kind=device.kind,
        name=device.name,
        memory_bytes=device.memory_bytes,
        dtypes=device.precisions,
        chosen_dtype=device.precision,
    )


def _describe_model(subject: ModelToMeasure) -> ModelFacts:
    """Return a model's sizes without allocating its weights."""
    with weightless():
        model: Any = model_for(subject.config_json)
    return ModelFacts(
        source=subject.source,
        name=subject.name,
        parameters=sum(parameter.numel() for parameter in model.parameters()),
        sequence_length=subject.training.sequence_length,
        batch_size=subject.training.batch_size,
        vocabulary=len(model.get_input_embeddings().weight),
    )


def with_each_optimizer(training: Training) -> list[Training]:
    """Return two copies of the training settings, one with AdamW and one with Muon."""
    trainings: list[Training] = []
    for optimizer in ("adamw", "muon"):
        settings = usual_optimizer_settings("diloco", optimizer, training.inner_steps, None)
        trainings.append(msgspec.structs.replace(training, recipe=settings))
    return trainings


def measure(
    model: Any,
    device: Device,
    precision: Precision,
    training: Training,
    max_micro_batch: int | None = None,
    *,
    compiles: bool = False,
) -> Throughput:
    """Measure the trainer's step in one precision.

    The step starts with a micro-batch of `max_micro_batch` sequences, or with its own default, and halves it until it
    fits.

    Raises:
        NoMemoryError: The weights alone do not fit.
    """
    training = msgspec.structs.replace(training, batch_size=max(max_micro_batch or 0, training.batch_size))
    step = InnerStep(model, training, device, StepOptions(precision=precision, boundary=BOUNDARY))
    # A setting is the size of a micro-batch, and whether activations are checkpointed.
    initial_setting = (max_micro_batch or step.accumulator.micro_batch, False)
    step.accumulator.setting = initial_setting
    tokens_BL = random_documents(model, training.batch_size, training.sequence_length)

    try:
        compiling = step.compile() if compiles else ""
        step(tokens_BL)
        reset_peak(device)  # attempts that ran out of memory have filled the device
        step_s = measure_seconds(lambda: step(tokens_BL), device, MEASURED_S)
        return Throughput(
            dtype=precision,
            micro_batch=step.accumulator.micro_batch,
            is_limit=step.accumulator.setting != initial_setting,
            tokens_per_s=training.batch_size * training.sequence_length / step_s,
            peak_bytes=peak_bytes(device),
            is_checkpointed=step.accumulator.setting[1],
            compiling=compiling,
        )
    except NoMemoryError:
        return Throughput(dtype=precision, micro_batch=0, is_limit=True, tokens_per_s=0.0, peak_bytes=None)
    finally:
        step.inner.state.clear()
        model.zero_grad(set_to_none=True)
        release_memory()


def measure_optimisers(model: Any, device: Device, training: Training) -> tuple[OptimiserFacts, ...]:
    """Measure the inner optimizer with full-precision state, and with that of `--inner-state 8bit`."""
    prefix = "Muon and " if training.recipe.optimizer == "muon" else ""
    full = _measure_optimiser(f"{prefix}AdamW", lambda: inner_optimizer(model, training), model, device)
    eight_bit = _measure_optimiser(
        f"{prefix}AdamW8bit (bitsandbytes)", lambda: inner_optimizer(model, training, "8bit"), model, device
    )
    return full, eight_bit


def _measure_optimiser(
    name: str, make_optimiser: Callable[[], torch.optim.Optimizer], model: Any, device: Device
) -> OptimiserFacts:
    """Time one optimizer's step, or record why it does not run here."""
    try:
        # Made-up gradients need no backward pass, so activations do not have to fit beside the optimizer's state.
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, 1e-3)
        optimiser = make_optimiser()
        optimiser.step()
        step_s = measure_seconds(optimiser.step, device, MEASURED_S / 2)
    except (DeviceError, RuntimeError, MemoryError) as error:
        cause = "out of memory" if is_out_of_memory(error) else cause_of(error)
        return OptimiserFacts(name=name, cause=cause, state_bytes=0, step_s=0.0)
    finally:
        model.zero_grad(set_to_none=True)
        release_memory()
    return OptimiserFacts(name=name, cause="", state_bytes=state_bytes(optimiser), step_s=step_s)


def state_bytes(optimiser: torch.optim.Optimizer) -> int:
    """Return the size of an optimizer's state. A tensor that parameters share, like a quantisation map, counts once."""
    bytes_by_address: dict[int, int] = {}
    for parameter_state in optimiser.state.values():
        for value in parameter_state.values():
            if isinstance(value, torch.Tensor):
                bytes_by_address[value.data_ptr()] = value.numel() * value.element_size()
    return sum(bytes_by_address.values())


def sample_model(device: Device) -> ModelToMeasure:
    """Return the model to measure when there is no charter.

    On an accelerator it has the sizes of SmolLM2-135M. On a CPU it is the demo's model with a real vocabulary.
    """
    training = Training(recipe=usual_optimizer_settings("diloco", "adamw", Training().inner_steps, None))
    if device.kind == "cpu":
        config = PILOT_MODEL | {"vocab_size": VOCABULARY_SIZE}
        name = "the demo's Llama with SmolLM2's vocabulary"
    else:
        config = SMOLLM2
        name = SMOLLM2_NAME
        training = msgspec.structs.replace(training, sequence_length=2048, batch_size=8)
    return ModelToMeasure(config_json=json.dumps(config), training=training, source="a sample", name=name)


def charter_model(charter: Path | None) -> ModelToMeasure:
    """Return a charter's model, or the demo's for None.

    Raises:
        CharterError: The charter cannot be read, or contains no model.
    """
    if charter is None:
        config_json = msgspec.json.encode(PILOT_MODEL).decode()
        return ModelToMeasure(config_json=config_json, training=Training(), source="the pilot's")
    content = files.read(charter).charter
    if not content.model.config_json:
        raise CharterError("the charter's members bring their model themselves: there is none in it to measure")
    return ModelToMeasure(config_json=content.model.config_json, training=content.training, source="the charter's")


def lines(document: Document) -> list[str]:
    """Format the result for the terminal."""
    device = document.device
    output = [
        f"{device.kind}: {device.name}, {device.memory_bytes / _GIB:.1f} GiB, computes {', '.join(device.dtypes)}",
        _format_model(document.model),
    ]
    output.extend(_format_throughput(result, device.chosen_dtype) for result in document.results)
    output.extend(_format_optimiser(optimiser) for optimiser in document.optimisers)
    if document.link is not None:
        output.append(_format_link(document.link))
    for facts in document.memory_modes:
        output.extend(_format_memory_mode(facts))
    return output


def _format_model(model: ModelFacts) -> str:
    name = model.name or f"{model.source} model"
    batch = f"{model.batch_size} x {model.sequence_length} tokens"
    return f"{name}: {model.parameters:,} parameters, batches of {batch}, {model.vocabulary:,} words"


def _format_link(link: Link) -> str:
    pageable = f"{link.pageable.up_gb_s:.1f} GB/s to the device and {link.pageable.down_gb_s:.1f} back"
    if link.pinned is None:
        return f"copies: {pageable}; pinned memory was refused ({link.refusal})"
    return f"copies: {pageable}; with pinned memory {link.pinned.up_gb_s:.1f} and {link.pinned.down_gb_s:.1f}"


def _format_memory_mode(facts: MemoryModeFacts) -> list[str]:
    title = f"{facts.memory_mode} mode, {facts.optimizer}"
    if facts.cause:
        return [f"{title}: does not run here ({facts.cause})"]

    output = [
        f"{title}: {facts.tokens_per_s:,.0f} tokens/s at {facts.micro_batch} sequences, not compiled",
        f"  the optimizer takes {100 * facts.optimizer_s / facts.step_s:.0f} % of a step",
        f"  host: {facts.host_bytes / _GIB:.2f} GiB at the peak, {facts.predicted_host_bytes / _GIB:.2f} predicted",
    ]
    if facts.peak_bytes is not None and facts.least_bytes is not None:
        smallest = f"{facts.least_bytes / _GIB:.2f} in the smallest step, {facts.predicted_bytes / _GIB:.2f} predicted"
        output.append(f"  device: {facts.peak_bytes / _GIB:.2f} GiB at the peak; {smallest}")
    if facts.copy_wait_share is not None:
        output.append(f"  the passes wait for copies in {100 * facts.copy_wait_share:.0f} % of a step")
    if facts.pinning_refusal:
        output.append(f"  pinned memory was refused ({facts.pinning_refusal})")
    if facts.loss_gap is not None:
        output.append(f"  losses lie within {100 * facts.loss_gap:.3f} % of those of the highest mode")
    return output


def _format_throughput(result: Throughput, chosen_dtype: str) -> str:
    if result.micro_batch == 0:
        return f"{result.dtype}: not even one sequence fits into memory with its optimiser step"

    limit = "the most that fits" if result.is_limit else "more was not asked for"
    if result.is_checkpointed:
        limit += ", with activation checkpointing"

    line = f"{result.dtype}: {result.tokens_per_s:,.0f} tokens/s at {result.micro_batch} sequences ({limit})"
    if result.peak_bytes is not None:
        line += f", {result.peak_bytes / _GIB:.2f} GiB at the peak"
    if result.dtype == chosen_dtype:
        line += " (a peer here uses this)"
    if result.compiling:
        line += f"; {result.compiling}"
    return line


def _format_optimiser(optimiser: OptimiserFacts) -> str:
    if optimiser.cause:
        return f"{optimiser.name}: does not run here ({optimiser.cause})"
    return f"{optimiser.name}: {optimiser.state_bytes / 1e6:.2f} MB of state, {optimiser.step_s * 1e3:.1f} ms a step"

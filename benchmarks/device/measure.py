"""`tapestry bench device`: measures how well this machine can train for a run, with the trainer's own step.

Per mode: speed, memory and losses (`memory_modes.py`). In float32 mode also, for each precision the device has: the
micro-batch that the trainer finds, and its tokens per second. For each kind of optimizer state: whether it works here,
its memory, and the seconds of a step. The tokens are random words of the model's vocabulary, in packed documents. If
something does not run, the result names the cause.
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
"""The vocabulary of SmolLM2. With 256 words the loss would cost nothing, and in a small model it costs most."""
MEASURED_S = 2.0
"""Steps are repeated for so long, after one that warms up."""
_GIB = 2**30


class DeviceFacts(msgspec.Struct, frozen=True, kw_only=True):
    kind: str
    name: str
    memory_bytes: int
    dtypes: tuple[str, ...]
    chosen_dtype: str
    """The precision that `tapestry join` would compute in."""


class ModelFacts(msgspec.Struct, frozen=True, kw_only=True):
    source: str
    name: str = ""
    """Of the sample model; empty for a charter's."""
    parameters: int
    sequence_length: int
    batch_size: int
    vocabulary: int


class Throughput(msgspec.Struct, frozen=True, kw_only=True):
    """Inner steps in one precision."""

    dtype: str
    micro_batch: int
    """Sequences; 0 if a step with one does not fit."""
    is_limit: bool
    """Whether memory set this size; if not, as many sequences as were asked for fit."""
    tokens_per_s: float
    peak_bytes: int | None
    """Memory at the peak, on an accelerator; None on a CPU, whose allocator does not say."""
    is_checkpointed: bool = False
    """Whether activations are computed twice."""
    compiling: str = ""
    """The trainer's report on compiling its step; empty if it did not try."""


class OptimiserFacts(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    cause: str
    """Why it does not run here; empty if it does."""
    state_bytes: int
    step_s: float


class Document(msgspec.Struct, frozen=True, kw_only=True):
    machine: Machine
    device: DeviceFacts
    model: ModelFacts
    results: tuple[Throughput, ...]
    optimisers: tuple[OptimiserFacts, ...]
    """Like `results`, they are of the float32 mode, and empty without it."""
    memory_modes: tuple[MemoryModeFacts, ...] = msgspec.field(default=(), name="rungs")
    link: Link | None = None
    """None on a CPU."""
    interrupted: bool = False
    """Whether Ctrl+C ended the benchmark. The document then holds the measurements that had finished."""


def run(
    charter: Path | None,
    choice: DeviceChoice,
    largest: int | None,
    say: ProgressLog,
    memory_modes: Sequence[MemoryMode] = (),
) -> Document:
    """Measures one device of this machine with the charter's model, or with `sample_model` and both optimizers.

    Args:
        largest: the micro-batch to begin with in each precision, if not the trainer's own.
        memory modes: by default all that the device has.

    Raises:
        DeviceError: an accelerator does not start, the one asked for is not there, or it has no room for the model.
        CharterError, ModelError: the charter or its model cannot be used.
        UsageError: the device does not have such a memory mode.
    """
    chosen = None if charter is None else charter_model(charter)
    found = find(choice)  # says why a device does not start, and takes none of its memory
    if found.kind == "cpu" and "streamed" in memory_modes:
        raise UsageError(
            "the streamed mode needs an accelerator: on a CPU, take --memory-mode float32 or --memory-mode lean"
        )
    config_json, training, source = chosen or sample_model(found)
    with weightless():
        outline: Any = model_for(config_json)
    model_facts = ModelFacts(
        source=source,
        name="" if chosen else _sample_name(found),
        parameters=sum(parameter.numel() for parameter in outline.parameters()),
        sequence_length=training.sequence_length,
        batch_size=training.batch_size,
        vocabulary=len(outline.get_input_embeddings().weight),
    )
    say(f"{found.kind}: {found.name}; {_model_line(model_facts)}")
    memory_modes = memory_modes or (("float32", "lean") if found.kind == "cpu" else get_args(MemoryMode))
    jobs = [
        Job(kind=found.kind, config_json=config_json, training=each, memory_mode=memory_mode)
        for each in ((training,) if chosen else with_each_optimizer(training))
        for memory_mode in memory_modes
    ]

    machine, device = fingerprint(), found
    mode_results: list[MemoryModeFacts] = []
    results: list[Throughput] = []
    of_optimisers: tuple[OptimiserFacts, ...] = ()
    link = None
    interrupted = False
    try:
        for number, job in enumerate(jobs, start=1):
            say(f"measurement {number} of {len(jobs)}")
            mode_results.append(measure_in_subprocess(job, say))
        working = {each.memory_mode for each in mode_results if not each.cause}
        device = probe(found.kind)  # not earlier, because the driver would take memory from the jobs
        limit_memory(device)
        link = None if device.kind == "cpu" else measure_link(device)
        if "float32" in (working or memory_modes):
            model = model_for(config_json)
            for precision in device.precisions:
                # A trainer on an accelerator compiles at its start, and only its own precision is worth that wait.
                compiles = device.kind != "cpu" and precision == device.precision
                say(f"{precision}: {'compiling, which can take minutes, and ' * compiles}timing steps")
                results.append(measure(model, device, precision, training, largest, compiles=compiles))
            say("timing the optimizers")
            of_optimisers = measure_optimisers(model, device, training)
    except KeyboardInterrupt:
        if not mode_results:
            raise
        interrupted = True
    return Document(
        machine=machine,
        device=DeviceFacts(
            kind=device.kind,
            name=device.name,
            memory_bytes=device.memory_bytes,
            dtypes=device.precisions,
            chosen_dtype=device.precision,
        ),
        model=model_facts,
        results=tuple(results),
        optimisers=of_optimisers,
        memory_modes=add_loss_gaps(mode_results),
        link=link,
        interrupted=interrupted,
    )


def with_each_optimizer(training: Training) -> list[Training]:
    return [
        msgspec.structs.replace(
            training, recipe=usual_optimizer_settings("diloco", optimizer, training.inner_steps, None)
        )
        for optimizer in ("adamw", "muon")
    ]


def measure(
    model: Any,
    device: Device,
    precision: Precision,
    training: Training,
    most: int | None = None,
    *,
    compiles: bool = False,
) -> Throughput:
    """The pace of the trainer's step, which halves a micro-batch of `most` sequences until it fits.

    Raises:
        NoMemoryError: the weights alone do not fit.
    """
    training = msgspec.structs.replace(training, batch_size=max(most or 0, training.batch_size))
    step = InnerStep(model, training, device, StepOptions(precision=precision, boundary=BOUNDARY))
    first = step.accumulator.setting = (most or step.accumulator.micro_batch, False)
    tokens_BL = random_documents(model, training.batch_size, training.sequence_length)
    try:
        compiling = step.compile() if compiles else ""
        step(tokens_BL)
        reset_peak(device)  # the attempts that failed have filled the device
        step_s = measure_seconds(lambda: step(tokens_BL), device, MEASURED_S)
        return Throughput(
            dtype=precision,
            micro_batch=step.accumulator.micro_batch,
            is_limit=step.accumulator.setting != first,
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
    """The charter's inner optimizer with full states, and with those of `--inner-state 8bit`."""
    muon = "Muon and " * (training.recipe.optimizer == "muon")
    return (
        _optimiser(f"{muon}AdamW", lambda: inner_optimizer(model, training), model, device),
        _optimiser(f"{muon}AdamW8bit (bitsandbytes)", lambda: inner_optimizer(model, training, "8bit"), model, device),
    )


def _optimiser(name: str, make: Callable[[], torch.optim.Optimizer], model: Any, device: Device) -> OptimiserFacts:
    try:
        # A step needs gradients, but not their activations: those need not fit into memory beside it.
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, 1e-3)
        optimiser = make()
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
    """Bytes of an optimiser's tensors; a tensor that several parameters share (a quantisation map) counts once."""
    held = {
        value.data_ptr(): value.numel() * value.element_size()
        for of_parameter in optimiser.state.values()
        for value in of_parameter.values()
        if isinstance(value, torch.Tensor)
    }
    return sum(held.values())


def sample_model(device: Device) -> tuple[str, Training, str]:
    """A model with a real vocabulary: SmolLM2-135M's sizes on an accelerator, and the pilot's layers on a CPU."""
    config = PILOT_MODEL | {"vocab_size": VOCABULARY_SIZE}
    training = Training(recipe=usual_optimizer_settings("diloco", "adamw", Training().inner_steps, None))
    if device.kind != "cpu":
        config = SMOLLM2
        training = msgspec.structs.replace(training, sequence_length=2048, batch_size=8)
    return json.dumps(config), training, "a sample"


def _sample_name(device: Device) -> str:
    return "the demo's Llama with SmolLM2's vocabulary" if device.kind == "cpu" else SMOLLM2_NAME


def charter_model(charter: Path | None) -> tuple[str, Training, str]:
    """The charter's model, or the pilot's. Raises CharterError."""
    if charter is None:
        return msgspec.json.encode(PILOT_MODEL).decode(), Training(), "the pilot's"
    found = files.read(charter).charter
    if not found.model.config_json:
        raise CharterError("the charter's members bring their model themselves: there is none in it to measure")
    return found.model.config_json, found.training, "the charter's"


def lines(document: Document) -> list[str]:
    device = document.device
    return [
        f"{device.kind}: {device.name}, {device.memory_bytes / _GIB:.1f} GiB, computes {', '.join(device.dtypes)}",
        _model_line(document.model),
        *(_throughput(result, device.chosen_dtype) for result in document.results),
        *(_optimiser_line(optimiser) for optimiser in document.optimisers),
        *(() if document.link is None else (_link(document.link),)),
        *(line for facts in document.memory_modes for line in _format_memory_mode(facts)),
    ]


def _model_line(model: ModelFacts) -> str:
    name = model.name or f"{model.source} model"
    batch = f"{model.batch_size} x {model.sequence_length} tokens"
    return f"{name}: {model.parameters:,} parameters, batches of {batch}, {model.vocabulary:,} words"


def _link(link: Link) -> str:
    pageable = f"{link.pageable.up_gb_s:.1f} GB/s to the device and {link.pageable.down_gb_s:.1f} back"
    if link.pinned is None:
        return f"copies: {pageable}; pinned memory was refused ({link.refusal})"
    return f"copies: {pageable}; with pinned memory {link.pinned.up_gb_s:.1f} and {link.pinned.down_gb_s:.1f}"


def _format_memory_mode(facts: MemoryModeFacts) -> list[str]:
    title = f"{facts.memory_mode} mode, {facts.optimizer}"
    if facts.cause:
        return [f"{title}: does not run here ({facts.cause})"]
    found = [
        f"{title}: {facts.tokens_per_s:,.0f} tokens/s at {facts.micro_batch} sequences, not compiled",
        f"  the optimizer takes {100 * facts.optimizer_s / facts.step_s:.0f} % of a step",
        f"  host: {facts.host_bytes / _GIB:.2f} GiB at the peak, {facts.predicted_host_bytes / _GIB:.2f} predicted",
    ]
    if facts.peak_bytes is not None and facts.least_bytes is not None:
        least = f"{facts.least_bytes / _GIB:.2f} in the smallest step, {facts.predicted_bytes / _GIB:.2f} predicted"
        found.append(f"  device: {facts.peak_bytes / _GIB:.2f} GiB at the peak; {least}")
    if facts.copy_wait_share is not None:
        found.append(f"  the passes wait for copies in {100 * facts.copy_wait_share:.0f} % of a step")
    if facts.pinning_refusal:
        found.append(f"  pinned memory was refused ({facts.pinning_refusal})")
    if facts.loss_gap is not None:
        found.append(f"  losses lie within {100 * facts.loss_gap:.3f} % of those of the highest mode")
    return found


def _throughput(result: Throughput, chosen: str) -> str:
    if result.micro_batch == 0:
        return f"{result.dtype}: not even one sequence fits into memory with its optimiser step"
    limit = "the most that fits" if result.is_limit else "more was not asked for"
    limit += ", with activation checkpointing" * result.is_checkpointed
    peak = "" if result.peak_bytes is None else f", {result.peak_bytes / _GIB:.2f} GiB at the peak"
    mark = " (a peer here uses this)" if result.dtype == chosen else ""
    pace = f"{result.tokens_per_s:,.0f} tokens/s at {result.micro_batch} sequences"
    return f"{result.dtype}: {pace} ({limit}){peak}{mark}" + (result.compiling and f"; {result.compiling}")


def _optimiser_line(optimiser: OptimiserFacts) -> str:
    if optimiser.cause:
        return f"{optimiser.name}: does not run here ({optimiser.cause})"
    return f"{optimiser.name}: {optimiser.state_bytes / 1e6:.2f} MB of state, {optimiser.step_s * 1e3:.1f} ms a step"

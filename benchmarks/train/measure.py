"""`tapestry bench train`: compares the built-in trainer with a bare PyTorch loop on the same model, batches and loss.

The speed of a shared machine changes within a second, so the two loops take turns of a few steps inside the trainer's
rounds (`loops.py`). A "pair" is one such round plus the same number of bare steps. All time outside the bare loop is
charged to the trainer.

The trainer runs as it would in the middle of a long run, with a thread acting as its node. Both loops are compiled and
use the same optimizer and gradient clipping.
"""

import tempfile
from pathlib import Path
from statistics import median
from typing import Any, Literal

import msgspec
import torch
from msgspec.structs import replace

from benchmarks.device.measure import charter_model
from benchmarks.harness import Machine, ProgressLog, fingerprint
from benchmarks.home.charters import founded_charter
from benchmarks.report import with_quartiles
from benchmarks.train.loops import LoopTime, take_turns
from peers.founding.options import RunOptions
from peers.machine.accelerator import Device, DeviceChoice
from peers.machine.device import DTYPES, wait_for
from peers.machine.discovery import find
from peers.models.model import build
from peers.training.step import InnerStep
from swarm.charter.manifest import Recipe
from swarm.clock import process_s
from swarm.storage import write_budget

_ENGINE_NAMES = {"tapestry": "built-in trainer", "plain": "bare loop"}
_MATRIX_SIZE = 2048
_MATMUL_TRIALS = 5
_FLOPS_PER_PARAMETER_AND_TOKEN = 6
_FLOAT32_BYTES = 4


class TrainFigures(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one loop, as medians over all pairs."""

    engine: Literal["tapestry", "plain"]
    tokens_per_s: float
    mfu: float
    """The model's floating-point operations per second, as a share of what a large matrix product reaches here."""
    waiting_share: float
    """The share of the time that the loop spent waiting for tokens."""
    tokens_per_cpu_s: float = 0.0
    """Tokens per CPU second of all the process's threads. This says little about an accelerator."""


class Document(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `tapestry bench train`."""

    machine: Machine
    device: str
    precision: str
    model: str
    parameters: int
    batch_size: int
    sequence_length: int
    steps: int
    """The inner steps that each loop makes in one pair."""
    pairs: int
    is_compiled: bool
    """Whether the bare loop is compiled."""
    compiling: str = ""
    """The built-in trainer's report on compiling its steps."""
    peak_flops: float
    """The floating-point operations per second of a large matrix product."""
    results: tuple[TrainFigures, ...]
    share_of_plain: float = 0.0
    """The built-in trainer's speed divided by the bare loop's. It is the median of the pairs' ratios, because noise
    slows both halves of a pair alike."""
    time: dict[str, float] = {}
    """The shares of the built-in trainer's time by kind of work, measured in a separate round."""
    optimizer: str = ""
    share_of_plain_by_cpu: float = 0.0
    """The same ratio as `share_of_plain`, by CPU time."""
    shares: tuple[float, ...] = ()
    """The ratio in each pair."""
    shares_by_cpu: tuple[float, ...] = ()
    """The ratio in each pair, by CPU time."""


def run(charter: Path | None, choice: DeviceChoice, steps: int, count: int, notify: ProgressLog) -> Document:
    """Measure both loops.

    Args:
        charter: The charter whose model and hyperparameters are used. Without one, the demo's model is trained with
            the hyperparameters that `tapestry found` chooses.
        steps: The inner steps in a round.
        count: The number of pairs.

    Raises:
        DeviceError: An accelerator does not start, or the model does not fit.
        CharterError, ModelError: The charter or its model cannot be used.
    """
    subject = charter_model(charter)
    training = subject.training
    source = subject.source
    machine = fingerprint()
    device = find(choice)
    model: Any = build(subject.config_json)
    parameters = sum(parameter.numel() for parameter in model.parameters())

    # Where no optimizer settings were chosen, use those of `tapestry found`.
    founded = founded_charter(parameters, RunOptions.link_mbit)
    if training.recipe == Recipe():
        training = founded.training if charter is None else replace(training, recipe=founded.training.recipe)
    training = replace(training, inner_steps=steps, fragments=1, mode="diloco", target_tokens=0, waits=False)

    step = InnerStep(model, training, device)
    peak_flops = _measure_peak_flops(device)
    notify(f"{device.kind}: {device.name}, {source} model, {parameters:,} parameters, {steps} steps a round")
    pause_s = write_budget.save_interval_s(founded, _FLOAT32_BYTES * parameters)
    with tempfile.TemporaryDirectory() as folder:
        timings = take_turns(step, Path(folder), count, pause_s, notify)
    pairs = timings.pairs

    def summarise_loop(engine: Literal["tapestry", "plain"], spent_by_pair: list[LoopTime]) -> TrainFigures:
        step_tokens = training.batch_size * training.sequence_length
        tokens_per_s = median(spent.steps * step_tokens / spent.wall_s for spent in spent_by_pair)
        return TrainFigures(
            engine=engine,
            tokens_per_s=tokens_per_s,
            mfu=_FLOPS_PER_PARAMETER_AND_TOKEN * parameters * tokens_per_s / peak_flops,
            waiting_share=median(spent.waited_s / spent.wall_s for spent in spent_by_pair),
            tokens_per_cpu_s=median(spent.steps * step_tokens / spent.cpu_s for spent in spent_by_pair),
        )

    trainer_figures = summarise_loop("tapestry", [pair.ours for pair in pairs])
    bare_figures = summarise_loop("plain", [pair.bare for pair in pairs])
    return Document(
        machine=machine,
        device=device.name,
        precision=device.precision,
        model=source,
        parameters=parameters,
        batch_size=training.batch_size,
        sequence_length=training.sequence_length,
        steps=steps,
        pairs=count,
        is_compiled=True,
        compiling=timings.compiling,
        peak_flops=peak_flops,
        results=(trainer_figures, bare_figures),
        share_of_plain=median(pair.speed_ratio for pair in pairs),
        time=timings.time_shares,
        optimizer=training.recipe.optimizer,
        share_of_plain_by_cpu=median(pair.cpu_speed_ratio for pair in pairs),
        shares=tuple(round(pair.speed_ratio, 4) for pair in pairs),
        shares_by_cpu=tuple(round(pair.cpu_speed_ratio, 4) for pair in pairs),
    )


def _measure_peak_flops(device: Device) -> float:
    """Return the floating-point operations per second of a large matrix product in the trainer's precision."""
    matrix = torch.randn(_MATRIX_SIZE, _MATRIX_SIZE, device=device.kind, dtype=DTYPES[device.precision])
    best_s = float("inf")
    for _ in range(_MATMUL_TRIALS):
        began_s = process_s()
        matrix.mm(matrix)
        wait_for(device)
        best_s = min(best_s, process_s() - began_s)
    return 2 * _MATRIX_SIZE**3 / best_s


def lines(document: Document) -> list[str]:
    """Format the result for the terminal."""
    setting = (
        f"{document.device}, {document.precision}; {document.model} model: {document.parameters:,} parameters, "
        f"batches of {document.batch_size} x {document.sequence_length} tokens, {document.optimizer}"
    )
    time_shares = ", ".join(f"{name} {share:.1%}" for name, share in document.time.items())
    return [
        setting,
        *map(_format_loop, document.results),
        f"the built-in trainer reaches {with_quartiles(document.shares)} of the compiled bare loop",
        f"by CPU time it reaches {with_quartiles(document.shares_by_cpu)}",
        f"its time goes to {time_shares}",
    ]


def _format_loop(figures: TrainFigures) -> str:
    return (
        f"{_ENGINE_NAMES[figures.engine]}: {figures.tokens_per_s:,.0f} tokens/s, {figures.mfu:.0%} of what large "
        f"matrices reach here, {figures.waiting_share:.1%} of the time waiting for tokens"
    )

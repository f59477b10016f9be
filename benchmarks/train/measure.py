"""`tapestry bench train`: the built-in trainer beside a bare loop over the same model, batches and loss.

Machines are shared, and their speed changes within a second. So the two loops take turns of a few steps, inside the
trainer's rounds. A pair is one such round, and as many bare steps. All time outside the bare loop is the trainer's.

The trainer runs as in the middle of a long run, and a thread plays its node. Both loops are compiled, and have the same
optimizer and clipping.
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
from benchmarks.train.loops import Spent, take_turns
from peers.founding.options import RunOptions
from peers.machine.accelerator import Device, DeviceChoice
from peers.machine.device import DTYPES, wait_for
from peers.machine.discovery import find
from peers.models.model import build
from peers.training.step import InnerStep
from swarm.charter.manifest import Recipe
from swarm.clock import process_s
from swarm.storage import write_budget

_NAMES = {"tapestry": "built-in trainer", "plain": "bare loop"}
_MATMUL = 2048


class TrainFigures(msgspec.Struct, frozen=True, kw_only=True):
    """One loop, the median of all pairs."""

    engine: Literal["tapestry", "plain"]
    tokens_per_s: float
    mfu: float
    """The model's floating-point operations per second, as a share of those of a large matrix product here."""
    waiting_share: float
    """Share of the time in which the loop waited for tokens."""
    tokens_per_cpu_s: float = 0.0
    """Of all threads of the process. It says little about an accelerator."""


class Document(msgspec.Struct, frozen=True, kw_only=True):
    machine: Machine
    device: str
    precision: str
    model: str
    parameters: int
    batch_size: int
    sequence_length: int
    steps: int
    """Inner steps of each loop in a pair."""
    pairs: int
    is_compiled: bool
    """Whether the bare loop is compiled."""
    compiling: str = ""
    """The built-in trainer's report on compiling its steps."""
    peak_flops: float
    """Floating-point operations per second of a large matrix product."""
    results: tuple[TrainFigures, ...]
    share_of_plain: float = 0.0
    """The built-in trainer's pace divided by the bare loop's; median of the pairs, since noise slows both of a pair."""
    time: dict[str, float] = {}
    """Shares of the built-in trainer's time by kind of work, measured in a round of its own."""
    optimizer: str = ""
    share_of_plain_by_cpu: float = 0.0
    """As `share_of_plain`, by CPU seconds."""
    shares: tuple[float, ...] = ()
    shares_by_cpu: tuple[float, ...] = ()
    """Of each pair."""


def run(charter: Path | None, choice: DeviceChoice, steps: int, count: int, say: ProgressLog) -> Document:
    """Measures with the charter's model and recipe, or with the pilot's model and the recipe of `tapestry found`.

    `count` is the number of pairs.

    Raises:
        DeviceError: an accelerator does not start, or the model does not fit.
        CharterError, ModelError: the charter or its model cannot be used.
    """
    config_json, training, source = charter_model(charter)
    machine, device = fingerprint(), find(choice)
    model: Any = build(config_json)
    parameters = sum(parameter.numel() for parameter in model.parameters())
    founded = founded_charter(parameters, RunOptions.link_mbit)
    if training.recipe == Recipe():
        training = founded.training if charter is None else replace(training, recipe=founded.training.recipe)
    training = replace(training, inner_steps=steps, fragments=1, mode="diloco", target_tokens=0, waits=False)
    step, peak_flops = InnerStep(model, training, device), _peak_flops(device)
    say(f"{device.kind}: {device.name}, {source} model, {parameters:,} parameters, {steps} steps a round")
    pause_s = write_budget.pause_s(founded, 4 * parameters)
    with tempfile.TemporaryDirectory() as folder:
        compiling, pairs, time = take_turns(step, Path(folder), count, pause_s, say)

    def figures(engine: Literal["tapestry", "plain"], spent: list[Spent]) -> TrainFigures:
        step_tokens = training.batch_size * training.sequence_length
        tokens_per_s = median(each.steps * step_tokens / each.wall_s for each in spent)
        return TrainFigures(
            engine=engine,
            tokens_per_s=tokens_per_s,
            mfu=6 * parameters * tokens_per_s / peak_flops,
            waiting_share=median(each.waited_s / each.wall_s for each in spent),
            tokens_per_cpu_s=median(each.steps * step_tokens / each.cpu_s for each in spent),
        )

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
        compiling=compiling,
        peak_flops=peak_flops,
        results=(figures("tapestry", [one.ours for one in pairs]), figures("plain", [one.bare for one in pairs])),
        share_of_plain=median(one.share for one in pairs),
        time=time,
        optimizer=training.recipe.optimizer,
        share_of_plain_by_cpu=median(one.share_by_cpu for one in pairs),
        shares=tuple(round(one.share, 4) for one in pairs),
        shares_by_cpu=tuple(round(one.share_by_cpu, 4) for one in pairs),
    )


def _peak_flops(device: Device) -> float:
    """Floating-point operations per second of large matrix products, in the trainer's precision."""
    left = torch.randn(_MATMUL, _MATMUL, device=device.kind, dtype=DTYPES[device.precision])
    best_s = float("inf")
    for _ in range(5):
        began_s = process_s()
        left.mm(left)
        wait_for(device)
        best_s = min(best_s, process_s() - began_s)
    return 2 * _MATMUL**3 / best_s


def lines(document: Document) -> list[str]:
    return [
        f"{document.device}, {document.precision}; {document.model} model: {document.parameters:,} parameters, "
        f"batches of {document.batch_size} x {document.sequence_length} tokens, {document.optimizer}",
        *(
            f"{_NAMES[one.engine]}: {one.tokens_per_s:,.0f} tokens/s, {one.mfu:.0%} of what large matrices "
            f"reach here, {one.waiting_share:.1%} of the time waiting for tokens"
            for one in document.results
        ),
        f"the built-in trainer reaches {with_quartiles(document.shares)} of the compiled bare loop",
        f"by CPU time it reaches {with_quartiles(document.shares_by_cpu)}",
        "its time goes to " + ", ".join(f"{name} {share:.1%}" for name, share in document.time.items()),
    ]

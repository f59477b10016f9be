"""Runs the build commands at a terminal: the choice of a machine, progress, and tables of scores and stages."""

import os
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal

import msgspec
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from peers.cli.long_work import interrupt_on_signals
from peers.cli.output import print_message, print_result
from peers.machine.accelerator import Device, devices_to_use
from peers.machine.discovery import find
from peers.machine.sandbox_level import AllowedLevels, SandboxChoice, choose_level
from peers.running.options import parse_sandbox_level
from peers.terminal.wrapping import print_line
from peers.tools.build.folder import BuildError
from peers.tools.build.jobs import Answered, Confined, Doing, FromWorker, Step
from peers.tools.build.manifest import (
    BuildManifest,
    Evaluation,
    LanguageScore,
    Stage,
    TaskScore,
    format_trained,
    read_manifest,
)
from peers.tools.build.quality_check import worst_retention
from peers.tools.build.rebase import CheckResult
from peers.tools.build.recipe import StageRequest
from peers.tools.build.sources import accounting_for
from peers.tools.build.stages import run_stage
from swarm.errors import UsageError
from swarm.runtime.install_commands import install_extra
from swarm.sovereignty.policy import read_policy
from swarm.text.escaping import printable


def score_table(scores: Sequence[LanguageScore], columns: Mapping[str, str]) -> Table:
    """Held-out bits per byte, with the change between the last two models: gained (-) or lost (+).

    Args:
        columns: headings by field of a score: two or three of `base`, `before`, `after`.
    """
    table = Table()
    table.add_column("bits per byte")
    for heading in (*columns.values(), "change"):
        table.add_column(heading, justify="right")
    for score in sorted(scores, key=lambda score: (not score.is_own, score.language)):
        values: list[float] = [getattr(score, field) for field in columns]
        change = values[-1] - values[-2]
        table.add_row(
            f"{score.language} (own)" if score.is_own else score.language,
            *(f"{value:.3f}" for value in values),
            f"{change:+.3f} {'gained' if change < 0 else 'lost'}" if f"{abs(change):.3f}" != "0.000" else "0.000",
        )
    return table


def task_table(scores: Sequence[TaskScore], columns: Mapping[str, str]) -> Table:
    """The results of the gate's tasks, with the standard error of the last model. `columns`: as for `score_table`."""
    table = Table("task", "metric")
    for heading in ("examples", *columns.values(), "standard error"):
        table.add_column(heading, justify="right")
    for score in scores:
        table.add_row(
            escape(printable(score.name)),
            escape(printable(score.metric)) + (" ↑" if score.higher_is_better else " ↓"),
            f"{score.examples:,}",
            *(f"{getattr(score, field):.3f}" for field in columns),
            "" if score.stderr is None else f"{score.stderr:.3f}",
        )
    return table


def print_scores(console: Console, evaluation: Evaluation, columns: Mapping[str, str]) -> None:
    console.print(score_table(evaluation.languages, columns))
    if evaluation.tasks:
        console.print(task_table(evaluation.tasks, columns))


def stage_line(stage: Stage) -> str:
    names = ", ".join(used.name for used in stage.data)
    return (
        f"{stage.n}-{stage.name} ({stage.method}, {stage.settings.steps} steps) on {names}: {stage.verdict}; "
        f"{gauges(stage.evaluation)}; isolation: {stage.isolation}"
    )


def gauges(evaluation: Evaluation) -> str:
    """The gate's other figures in words: other languages, canaries and tasks."""
    kept = worst_retention(evaluation)
    worst = max((score.exposure_bits for score in evaluation.canaries), default=None)
    return (
        f"other languages {'not scored' if kept is None else f'at most {kept:.3f} times the Shared Base'}; "
        f"{'no canary scored' if worst is None else f'highest canary exposure {worst:.1f} bits'}"
    ) + "".join(printable(f"; {score.name} {score.metric} {score.after:.3f}") for score in evaluation.tasks)


def manifest_lines(record: BuildManifest) -> list[str]:
    lines = [f"Shared Base of round {record.base.round}, state {record.base.state}, run {record.base.run_id}"]
    lines += [f"rebased: {format_trained(stages)} on round {place.base.round}" for place, stages in record.moves]
    for stage in record.stages:
        lines.append(stage_line(stage))
        lines += [f"  refused: {reason}" for reason in stage.reasons]
    lines.append("no model yet" if record.result is None else f"model: {record.result.folder}, {record.result.digest}")
    return lines


class Progress:
    """Shows a worker's progress: one line that changes on a terminal, a few lines elsewhere."""

    def __init__(self, console: Console, title: str) -> None:
        self._console = console
        self._title = title
        self._tenths = 0

    def show(self, message: FromWorker) -> None:
        match message:
            case Confined():
                self._say(f"isolation: {message.isolation} ({message.detail})")
            case Doing():
                self._say(message.what)
                if message.is_damaged:
                    self._say("what an earlier try has left is damaged (a power cut?): that part is trained again")
                if message.resumed_step:
                    self._say(f"going on from the checkpoint of step {message.resumed_step}")
                if message.left_out:
                    self._say(f"{message.left_out} examples left out: their prompts leave no room in a sequence")
                for remark in message.remarks:
                    self._say(remark)
            case Answered():
                self._say(message.text)
            case Step():
                tenths = 10 * message.step // message.steps
                loss = "" if message.loss is None else f", loss {message.loss:.3f}"
                if self._console.is_terminal:
                    self._console.print(f"{self._title}: step {message.step} of {message.steps}{loss}  ", end="\r")
                    if message.step == message.steps:
                        self._console.print()
                elif tenths > self._tenths:
                    self._tenths = tenths
                    self._say(f"step {message.step} of {message.steps}{loss}")
            case _:
                pass

    def _say(self, text: str) -> None:
        print_line(self._console, f"{self._title}: {text}")


def choose_machine(
    build: Path, device: Literal["auto", "cpu"], devices: int | None, sandbox: str | None
) -> tuple[SandboxChoice, Device]:
    """The sandbox of the processes that compute, and their number. A build stays without network, even on open text.

    Raises DeviceError if an accelerator does not start: training on the CPU instead could take hours.
    """
    if device == "cpu":
        os.environ["CUDA_VISIBLE_DEVICES"] = ""  # or the worker's checkpoints would start the driver of CUDA or ROCm
    required = read_policy(Path(read_manifest(build).policy)).isolation
    allowed = AllowedLevels(is_open=False, required=required, typed=parse_sandbox_level(sandbox))
    found = find(device, [build])
    chosen = choose_level(found, devices_to_use(found, devices), allowed, [build], needs_all=bool(devices))
    if chosen.fewer:
        print_message(chosen.fewer)
    return chosen, found


def require_libraries() -> None:
    """Raises UsageError if a library for the stages `sft` and `dpo` is missing."""
    if lacking := [name for name in ("trl", "datasets") if find_spec(name) is None]:
        raise UsageError(f"own models need {' and '.join(lacking)}: {install_extra('build')}")


def run_stages(
    build: Path, asked: Sequence[StageRequest], *, as_json: bool, in_order: bool, chosen: tuple[SandboxChoice, Device]
) -> tuple[dict[str, Any], str]:
    """Runs the stages. Returns the build's record, as a document and as text."""
    if any(each.name != "cpt" for each in asked):
        require_libraries()
    console = Console(stderr=True)
    record = read_manifest(build)
    account_once = cache(partial(report_unused_files, record))

    def tell(progress: Callable[[FromWorker], None], message: FromWorker) -> None:
        account_once()  # once the policy has allowed the stage, and before hours of training
        progress(message)

    for position, each in enumerate(asked):
        with explain_interrupt(build, "the same command goes on from the last checkpoint"):
            end = run_stage(
                build, each, partial(tell, progress_printer(each.name)), position if in_order else None, *chosen
            )
        record = end.record
        if end.was_done:
            print_line(console, f"{each.name}: done before")
            continue
        print_line(console, stage_line(end.stage))
        columns = {"base": "Shared Base", "before": "before", "after": "after"}
        print_scores(console, end.stage.evaluation, columns)
        if end.stage.reasons:
            if as_json:
                print_result(msgspec.to_builtins(record) | account_once(), "", as_json=True)
            raise BuildError(f"stage {end.stage.n}-{end.stage.name} is refused: {'; '.join(end.stage.reasons)}")
    return msgspec.to_builtins(record) | account_once(), "\n".join(manifest_lines(record))


def show_check_result(judged: CheckResult, title: str, columns: dict[str, str], *, as_json: bool) -> None:
    console = Console(stderr=as_json)
    print_line(console, f"{title}: held-out bits per byte, lower is better")
    print_scores(console, judged.evaluation, columns)
    document = {
        **msgspec.to_builtins(judged.record),
        **report_unused_files(judged.record),
        "evaluation": msgspec.to_builtins(judged.evaluation),
        "refused": list(judged.reasons),
        "isolation": judged.isolation,
    }
    print_result(document, gauges(judged.evaluation), as_json=as_json)
    if judged.reasons:
        raise BuildError(f"the gate refuses it: {'; '.join(judged.reasons)}")


def report_unused_files(record: BuildManifest) -> dict[str, Any]:
    """Names the files that the build leaves out, and returns them for `--json`."""
    accounting = accounting_for(record)
    accounting.print_notes()
    return accounting.about_files


def progress_printer(title: str) -> Callable[[FromWorker], None]:
    return Progress(Console(stderr=True), title).show


@contextmanager
def explain_interrupt(build: Path, what_next: str) -> Generator[None]:
    """Treats SIGTERM like Ctrl+C, and ends either with one line that says what to do next."""
    try:
        with interrupt_on_signals():
            yield
    except KeyboardInterrupt:
        raise BuildError(f"interrupted; {build} is kept: {what_next}") from None

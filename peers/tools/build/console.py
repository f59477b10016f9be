"""The terminal side of `tapestry build`: chooses the device and sandbox, runs stages, and prints their progress.

A build fine-tunes the Shared Base in *stages*, each of which a sandboxed *worker* trains and scores. A quality check
then accepts or refuses the stage (`quality_check.py`).
"""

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
from peers.tools.build.jobs import Confined, FromWorker, PhaseStarted, Step, TaskProgress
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
    """Return a table of held-out bits per byte, with the change between the models of its last two columns.

    Args:
        columns: the heading for each field of a score to show, which are two or three of `base`, `before` and `after`.
    """
    table = Table()
    table.add_column("bits per byte")
    for heading in (*columns.values(), "change"):
        table.add_column(heading, justify="right")
    for score in sorted(scores, key=lambda score: (not score.is_own, score.language)):
        values: list[float] = [getattr(score, field) for field in columns]
        table.add_row(
            f"{score.language} (own)" if score.is_own else score.language,
            *(f"{value:.3f}" for value in values),
            _format_change(values[-1] - values[-2]),
        )
    return table


def _format_change(change_bits: float) -> str:
    if f"{abs(change_bits):.3f}" == "0.000":
        return "0.000"
    direction = "gained" if change_bits < 0 else "lost"
    return f"{change_bits:+.3f} {direction}"


def task_table(scores: Sequence[TaskScore], columns: Mapping[str, str]) -> Table:
    """Return a table of task results, with the last model's standard error. `columns` is as for `score_table`."""
    table = Table("task", "metric")
    for heading in ("examples", *columns.values(), "standard error"):
        table.add_column(heading, justify="right")
    for score in scores:
        arrow = " ↑" if score.higher_is_better else " ↓"
        table.add_row(
            escape(printable(score.name)),
            escape(printable(score.metric)) + arrow,
            f"{score.examples:,}",
            *(f"{getattr(score, field):.3f}" for field in columns),
            "" if score.stderr is None else f"{score.stderr:.3f}",
        )
    return table


def print_scores(console: Console, evaluation: Evaluation, columns: Mapping[str, str]) -> None:
    """Print the table of languages, and the table of tasks if there are any."""
    console.print(score_table(evaluation.languages, columns))
    if evaluation.tasks:
        console.print(task_table(evaluation.tasks, columns))


def stage_line(stage: Stage) -> str:
    """Summarise a finished stage in one line."""
    names = ", ".join(dataset.name for dataset in stage.data)
    return (
        f"{stage.n}-{stage.name} ({stage.method}, {stage.settings.steps} steps) on {names}: {stage.verdict}; "
        f"{summarise_checks(stage.evaluation)}; isolation: {stage.isolation}"
    )


def summarise_checks(evaluation: Evaluation) -> str:
    """Describe the figures that the quality check limits: other languages, canaries and tasks."""
    loss_ratio = worst_retention(evaluation)
    if loss_ratio is None:
        parts = ["other languages not scored"]
    else:
        parts = [f"other languages at most {loss_ratio:.3f} times the Shared Base"]

    if evaluation.canaries:
        exposure_bits = max(score.exposure_bits for score in evaluation.canaries)
        parts.append(f"highest canary exposure {exposure_bits:.1f} bits")
    else:
        parts.append("no canary scored")

    parts += [printable(f"{score.name} {score.metric} {score.after:.3f}") for score in evaluation.tasks]
    return "; ".join(parts)


def manifest_lines(manifest: BuildManifest) -> list[str]:
    """Describe a build's base, stages and result, as `tapestry build show` prints them."""
    base = manifest.base
    lines = [f"Shared Base of round {base.round}, state {base.state}, run {base.run_id}"]
    for rebased, stages in manifest.earlier_bases:
        lines.append(f"rebased: {format_trained(stages)} on round {rebased.base.round}")
    for stage in manifest.stages:
        lines.append(stage_line(stage))
        lines += [f"  refused: {reason}" for reason in stage.reasons]
    if manifest.result is None:
        lines.append("no model yet")
    else:
        lines.append(f"model: {manifest.result.folder}, {manifest.result.digest}")
    return lines


class Progress:
    """Prints a worker's messages. Steps update one line on a terminal, and take at most ten lines elsewhere."""

    def __init__(self, console: Console, title: str) -> None:
        self._console = console
        self._title = title
        self._printed_tenths = 0

    def show(self, message: FromWorker) -> None:
        """Print one message, if it concerns the user."""
        match message:
            case Confined():
                self._print(f"isolation: {message.isolation} ({message.detail})")
            case PhaseStarted():
                self._show_phase(message)
            case TaskProgress():
                self._print(message.text)
            case Step():
                self._show_step(message)
            case _:
                pass

    def _show_phase(self, message: PhaseStarted) -> None:
        self._print(message.what)
        if message.is_damaged:
            self._print("what an earlier try has left is damaged (a power cut?): that part is trained again")
        if message.resumed_step:
            self._print(f"resuming from the checkpoint of step {message.resumed_step}")
        if message.left_out:
            self._print(f"{message.left_out} examples left out: their prompts leave no room in a sequence")
        for remark in message.remarks:
            self._print(remark)

    def _show_step(self, message: Step) -> None:
        tenths = 10 * message.step // message.steps
        text = f"step {message.step} of {message.steps}"
        if message.loss is not None:
            text += f", loss {message.loss:.3f}"

        if self._console.is_terminal:
            self._console.print(f"{self._title}: {text}  ", end="\r")
            if message.step == message.steps:
                self._console.print()
        elif tenths > self._printed_tenths:
            self._printed_tenths = tenths
            self._print(text)

    def _print(self, text: str) -> None:
        print_line(self._console, f"{self._title}: {text}")


def choose_machine(
    build: Path, device: Literal["auto", "cpu"], devices: int | None, sandbox: str | None
) -> tuple[SandboxChoice, Device]:
    """Choose the workers' sandbox, their number and their device. A build gets no network, even on open text.

    Raises:
        DeviceError: an accelerator does not start. There is no fallback, because the CPU could take hours.
    """
    if device == "cpu":
        # Otherwise the worker's checkpoints would start the CUDA or ROCm driver.
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
    policy = read_policy(Path(read_manifest(build).policy))
    allowed = AllowedLevels(is_open=False, policy_level=policy.isolation, user_level=parse_sandbox_level(sandbox))
    hardware = find(device, [build])
    choice = choose_level(hardware, devices_to_use(hardware, devices), allowed, [build], needs_all=bool(devices))
    if choice.rank_warning:
        print_message(choice.rank_warning)
    return choice, hardware


def require_libraries() -> None:
    """Check that the libraries for the stages `sft` and `dpo` are installed. Raises UsageError."""
    absent = [name for name in ("trl", "datasets") if find_spec(name) is None]
    if absent:
        raise UsageError(f"own models need {' and '.join(absent)}: {install_extra('build')}")


def run_stages(
    build: Path,
    requests: Sequence[StageRequest],
    *,
    as_json: bool,
    in_order: bool,
    machine: tuple[SandboxChoice, Device],
) -> tuple[dict[str, Any], str]:
    """Run the stages one after another, and return the build's manifest as a JSON document and as text.

    Args:
        in_order: whether the requests are a whole recipe, so that the first one is the build's first stage.
        machine: the result of `choose_machine`.

    Raises:
        BuildError: a stage failed, was refused or was interrupted.
    """
    if any(request.name != "cpt" for request in requests):
        require_libraries()
    console = Console(stderr=True)
    manifest = read_manifest(build)
    report_unused_once = cache(partial(report_unused_files, manifest))

    def on_message(print_progress: Callable[[FromWorker], None], message: FromWorker) -> None:
        # A worker's first message comes after the policy has allowed the stage, and before hours of training.
        report_unused_once()
        print_progress(message)

    for position, request in enumerate(requests):
        with explain_interrupt(build, "the same command resumes from the last checkpoint"):
            show_message = partial(on_message, progress_printer(request.name))
            outcome = run_stage(build, request, show_message, position if in_order else None, *machine)
        manifest = outcome.manifest
        if outcome.was_done:
            print_line(console, f"{request.name}: done before")
            continue

        stage = outcome.stage
        print_line(console, stage_line(stage))
        print_scores(console, stage.evaluation, {"base": "Shared Base", "before": "before", "after": "after"})
        if stage.reasons:
            if as_json:
                print_result(msgspec.to_builtins(manifest) | report_unused_once(), "", as_json=True)
            raise BuildError(f"stage {stage.n}-{stage.name} is refused: {'; '.join(stage.reasons)}")
    return msgspec.to_builtins(manifest) | report_unused_once(), "\n".join(manifest_lines(manifest))


def show_check_result(result: CheckResult, title: str, columns: dict[str, str], *, as_json: bool) -> None:
    """Print the scores of `build evaluate` or `build rebase`. Raises BuildError if the model was refused."""
    console = Console(stderr=as_json)
    print_line(console, f"{title}: held-out bits per byte, lower is better")
    print_scores(console, result.evaluation, columns)
    document = {
        **msgspec.to_builtins(result.manifest),
        **report_unused_files(result.manifest),
        "evaluation": msgspec.to_builtins(result.evaluation),
        "refused": list(result.reasons),
        "isolation": result.isolation,
    }
    print_result(document, summarise_checks(result.evaluation), as_json=as_json)
    if result.reasons:
        raise BuildError(f"the quality check refuses it: {'; '.join(result.reasons)}")


def report_unused_files(manifest: BuildManifest) -> dict[str, Any]:
    """Print which data files the build leaves out, and return the same facts for `--json`."""
    accounting = accounting_for(manifest)
    accounting.print_notes()
    return accounting.file_fields


def progress_printer(title: str) -> Callable[[FromWorker], None]:
    """Return a function that prints a worker's messages on stderr, each prefixed with `title`."""
    return Progress(Console(stderr=True), title).show


@contextmanager
def explain_interrupt(build: Path, next_step: str) -> Generator[None]:
    """Turn Ctrl+C or SIGTERM into a BuildError that says what to do next."""
    try:
        with interrupt_on_signals():
            yield
    except KeyboardInterrupt:
        raise BuildError(f"interrupted; {build} is kept: {next_step}") from None

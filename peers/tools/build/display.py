"""Formats a build's scores, stages and progress for the terminal.

A build fine-tunes the Shared Base in *stages*, each of which a sandboxed *worker* trains and scores. A language is the
build's *own* if a stage trains on it. A *canary* is a random secret planted in the data, and its *exposure* measures
how much the model has memorised it.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from peers.terminal.wrapping import print_line
from peers.tools.build.jobs import Confined, FromWorker, PhaseStarted, Step, TaskProgress
from peers.tools.build.manifest import BuildManifest, Stage, format_trained
from peers.tools.build.quality_check import worst_retention
from peers.tools.build.scores import Evaluation, HeldOutScore, LanguageScore, TaskScore
from peers.tools.build.withdrawals import build_withdrawal_lines, is_build_affected
from swarm.text.escaping import printable


def score_table(
    scores: Sequence[LanguageScore], columns: Mapping[str, str], held_out: HeldOutScore | None = None
) -> Table:
    """Return a table of held-out bits per byte, with the change between the models of its last two columns.

    Args:
        columns: the heading for each field of a score to show, which are two or three of `base`, `before` and `after`.
        held_out: the score on the text that the member's peer holds out, which gets the first row.
    """
    table = Table()
    table.add_column("bits per byte")
    for heading in (*columns.values(), "change"):
        table.add_column(heading, justify="right")

    rows: dict[str, LanguageScore | HeldOutScore] = {} if held_out is None else {"your held-out text": held_out}
    for score in sorted(scores, key=lambda score: (not score.is_own, score.language)):
        rows[f"{score.language} (own)" if score.is_own else score.language] = score
    for name, score in rows.items():
        values: list[float] = [getattr(score, field) for field in columns]
        table.add_row(name, *(f"{value:.3f}" for value in values), _format_change(values[-1] - values[-2]))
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
    """Print the tables of languages and of tasks, unless they are empty."""
    if evaluation.languages or evaluation.held_out:
        console.print(score_table(evaluation.languages, columns, evaluation.held_out))
    if evaluation.tasks:
        console.print(task_table(evaluation.tasks, columns))


def stage_line(stage: Stage) -> str:
    """Summarise a finished stage in one line."""
    names = ", ".join(dataset.name for dataset in stage.data)
    return (
        f"{stage.number}-{stage.name} ({stage.method}, {stage.settings.steps} steps) on {names}: {stage.verdict}; "
        f"{summarise_checks(stage.evaluation)}; isolation: {stage.isolation}"
    )


def summarise_checks(evaluation: Evaluation) -> str:
    """Describe the figures that the quality check limits (other languages, canaries, tasks), and the held-out loss."""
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

    held_out = evaluation.held_out
    if held_out is not None:
        parts.append(f"your held-out text {held_out.after:.3f} bits per byte, the Shared Base {held_out.base:.3f}")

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
    return [*lines, *build_withdrawal_lines(manifest)]


def manifest_fields(manifest: BuildManifest) -> dict[str, Any]:
    """Return a build's manifest for `--json`, together with whether withdrawn data affects it."""
    return msgspec.to_builtins(manifest) | {"affected": is_build_affected(manifest)}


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

"""Formats the results of `tapestry eval --tasks`, for `--json` and as a table.

Each result is shown beside that of *round 0*, the run's initial weights, if those were scored too.
"""

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from swarm.text.escaping import printable

if TYPE_CHECKING:
    from peers.tools.eval_tasks.scoring import TaskResult


def results_with_round0(
    results: "Sequence[TaskResult]", initial: "Sequence[TaskResult] | None"
) -> list[dict[str, Any]]:
    """Convert the results for `--json`, adding to each the matching result of round 0 from `initial`."""
    round0 = {
        (result.task, result.metric): {"value": result.value, "stderr": result.stderr} for result in initial or ()
    }
    return [{**asdict(result), "round0": round0.get((result.task, result.metric))} for result in results]


def task_table(results: Sequence[dict[str, Any]], name: str, *, has_round0: bool) -> list[str]:
    """Format the output of `results_with_round0` as the lines of a table. `name` heads the model's column."""
    score_headings = ["round 0", name, "change"] if has_round0 else [name]
    table = [["task", "metric", "examples", "few-shot", *score_headings]]
    table += [_task_row(result, has_round0) for result in results]

    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    lines: list[str] = []
    for task, metric, *numbers in table:
        cells = [task.ljust(widths[0]), metric.ljust(widths[1])]
        cells += [number.rjust(width) for number, width in zip(numbers, widths[2:], strict=True)]
        lines.append("  ".join(cells))
    return lines


def _task_row(result: dict[str, Any], has_round0: bool) -> list[str]:
    arrow = {True: " ↑", False: " ↓", None: ""}[result["higher_is_better"]]
    shots = "" if result["fewshot"] is None else str(result["fewshot"])
    row = [printable(result["task"]), printable(result["metric"]) + arrow, f"{result['examples']:,}", shots]
    if not has_round0:
        return [*row, _format_score(result)]

    round0 = result["round0"] or {"value": None, "stderr": None}
    change = ""
    if result["value"] is not None and round0["value"] is not None:
        change = f"{result['value'] - round0['value']:+.4f}"
    return [*row, _format_score(round0), _format_score(result), change]


def _format_score(result: dict[str, Any]) -> str:
    if result["value"] is None:
        return "no number"
    if result["stderr"] is None:
        return f"{result['value']:.4f}"
    return f"{result['value']:.4f} ± {result['stderr']:.4f}"

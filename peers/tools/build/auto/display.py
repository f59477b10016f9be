"""Formats an automatic build's report for the terminal and for `--json`."""

from typing import Any

import msgspec
from rich.table import Table
from rich.text import Text

from peers.tools.build.auto.report import MODEL_TITLES, Difference, ModelName, Report, TextScores
from swarm.telemetry.paired import MIN_PAIRS
from swarm.text.escaping import printable


def comparison_table(report: Report) -> Table:
    """Return each model's loss on each text, and by how much the build differs from it."""
    table = Table("text", "model", "bits/byte", "the build is (95 % interval)")
    for scores in report.texts:
        title = _title_of(scores)
        differences = _differences(scores)
        for model, name in MODEL_TITLES.items():
            if model in scores.bits:
                verdict = _describe(differences[model]) if model in differences else ""
                table.add_row(Text(title), name, f"{scores.loss(model):.3f}", verdict)
                title = ""
        table.add_section()
    return table


def _title_of(scores: TextScores) -> str:
    return "your own" if scores.language is None else printable(scores.language)


def _differences(scores: TextScores) -> dict[ModelName, Difference]:
    if "build" not in scores.bits:
        return {}
    return {model: scores.difference("build", model) for model in scores.bits if model != "build"}


def _describe(difference: Difference) -> str:
    if difference.interval is None:
        return f"{difference.change:+.3f}"
    low, high = difference.interval
    verdict = "no clear difference"
    if high < 0:
        verdict = "better"
    elif low > 0:
        verdict = "worse"
    return f"{difference.change:+.3f} ± {(high - low) / 2:.3f} {verdict}"


def report_lines(report: Report) -> list[str]:
    """Say which step was kept, and what the table cannot show."""
    build = report.build
    lines = [
        f"the build made {build.steps:,} of {build.planned_steps:,} planned steps, and keeps step {build.best_step:,}"
    ]
    if not build.best_step:
        lines.append(
            "no step lowered the held-out loss, so the model equals the Shared Base: "
            "try a lower --learning-rate in another folder"
        )
    if report.alone is None:
        total = report.run_steps + build.steps
        lines.append(f"to see what the others have added, repeat this with --alone, which trains {total:,} steps")
    else:
        lines.append(
            f"training alone made {report.alone.steps:,} steps, for your {report.run_steps:,} in the run and "
            f"{build.steps:,} in the build, and keeps step {report.alone.best_step:,}"
        )

    short = [_title_of(scores) for scores in report.texts if len(scores.sizes_bytes) < MIN_PAIRS]
    if short:
        lines.append(f"too little held-out text for an interval, which takes {MIN_PAIRS} sequences: {', '.join(short)}")
    return [*lines, *report.notes]


def report_fields(report: Report) -> dict[str, Any]:
    """Return the report for `--json`. Losses are in bits per byte."""
    texts = [
        {
            "language": scores.language,
            "sequences": len(scores.sizes_bytes),
            "scored_bytes": sum(scores.sizes_bytes),
            "loss": {model: scores.loss(model) for model in scores.bits},
            "build_minus": _differences(scores),
        }
        for scores in report.texts
    ]
    courses = {"run_steps": report.run_steps, "build": report.build, "alone": report.alone}
    warm_start = {"is_warm": report.is_warm, "repeated_steps": report.repeated_steps}
    return msgspec.to_builtins({**courses, **warm_start, "texts": texts, "notes": report.notes})

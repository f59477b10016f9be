"""Finds and loads the tasks of `tapestry eval`, and prints their results. A policy that covers their data decides."""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from peers.tools.eval_tasks.task_files import OwnTask, is_path, require_harness, tasks_at
from peers.tools.export.eval_text import find_text
from swarm.errors import UsageError
from swarm.printable import printable

if TYPE_CHECKING:
    from peers.tools.eval_tasks.loading import Loaded
    from peers.tools.eval_tasks.scoring import Result


@dataclass(frozen=True)
class Wanted:
    """The tasks of `--tasks`."""

    own: tuple[tuple[OwnTask, str], ...]
    """Each with the code page that its policy names."""
    names: tuple[str, ...]
    """Of the harness's tasks."""


def find_tasks(typed: Sequence[str], jurisdiction: str | None, warn: Callable[[str], None]) -> Wanted:
    """Reads lists of names and paths, without the harness. Raises UsageError, DataError or PolicyError."""
    require_harness()
    split = (each.strip() for text in typed for each in ([text] if Path(text).exists() else text.split(",")))
    words = list(dict.fromkeys(filter(None, split)))
    if not words:
        raise UsageError("--tasks: give names of the harness's tasks, or files of your own")
    own: dict[str, OwnTask] = {}
    for task in (task for word in words if is_path(word) for task in tasks_at(Path(word).expanduser())):
        if own.setdefault(task.name, task) != task:
            raise UsageError(f"{own[task.name].path} and {task.path} are both the task {task.name}: rename one")
    encodings = {
        path: find_text(path, None, jurisdiction, warn)[0][0].encoding for t in own.values() for path in t.files
    }
    with_encodings = tuple((task, encodings.get(task.path, "")) for task in own.values())
    return Wanted(with_encodings, tuple(word for word in words if not is_path(word)))


def load_tasks(wanted: Wanted, scratch: Path, say: Callable[[str], None], *, allows_code: bool) -> "list[Loaded]":
    """Raises UsageError or DataError."""
    say("loading the harness")
    from peers.tools.eval_tasks.confined import CodeError
    from peers.tools.eval_tasks.loading import load_named, load_own

    try:
        own = [load_own(task, scratch, encoding, allows_code=allows_code) for task, encoding in wanted.own]
        return own + (load_named(wanted.names, say, allows_code=allows_code) if wanted.names else [])
    except CodeError as error:
        raise UsageError(f"{error}: if you trust that code with your rights here, give --allow-code") from None


def beside(now: "Sequence[Result]", first: "Sequence[Result] | None") -> list[dict[str, Any]]:
    """The results for `--json`, each with that of round 0."""
    zero = {(each.task, each.metric): {"value": each.value, "stderr": each.stderr} for each in first or ()}
    return [{**asdict(each), "round0": zero.get((each.task, each.metric))} for each in now]


def task_table(results: Sequence[dict[str, Any]], name: str, *, has_round0: bool) -> list[str]:
    """The lines of a table. `name` is the heading of the model's column."""
    table = [["task", "metric", "examples", "few-shot", *(["round 0", name, "change"] if has_round0 else [name])]]
    for each in results:
        arrow = {True: " ↑", False: " ↓", None: ""}[each["higher_is_better"]]
        shots = "" if each["fewshot"] is None else str(each["fewshot"])
        row = [printable(each["task"]), printable(each["metric"]) + arrow, f"{each['examples']:,}", shots]
        zero = each["round0"] or {"value": None, "stderr": None}
        change = "" if None in (each["value"], zero["value"]) else f"{each['value'] - zero['value']:+.4f}"
        table.append(row + ([_figure(zero), _figure(each), change] if has_round0 else [_figure(each)]))
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    return [
        "  ".join(cell.ljust(widths[at]) if at < 2 else cell.rjust(widths[at]) for at, cell in enumerate(row))
        for row in table
    ]


def _figure(result: dict[str, Any]) -> str:
    if result["value"] is None:
        return "no number"
    return f"{result['value']:.4f}" + ("" if result["stderr"] is None else f" ± {result['stderr']:.4f}")

"""Resolves `tapestry eval --tasks` to benchmarks for lm-evaluation-harness, *the harness*, and loads them.

An item of that option is either the name of a task that is built into the harness, or a path with the user's *own*
tasks. An own task is a YAML file in the harness's format, or a plain file of questions. Its data is subject to the same
policies as any other text for evaluation (`eval_inputs.py`).
"""

import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from peers.tools.eval_tasks.task_files import OwnTask, is_path, require_harness, tasks_at
from peers.tools.export.eval_inputs import find_text
from peers.tools.export.text_file import TextFile
from swarm.errors import UsageError

if TYPE_CHECKING:
    from peers.tools.eval_tasks.loading import LoadedTasks


@dataclass(frozen=True)
class TaskSelection:
    """The tasks that `--tasks` names."""

    own: tuple[OwnTask, ...]
    """The tasks in the user's files."""
    names: tuple[str, ...]
    """The names of tasks that are built into lm-evaluation-harness."""


def find_tasks(arguments: Sequence[str], jurisdiction: str | None, warn: Callable[[str], None]) -> TaskSelection:
    """Resolve the values of `--tasks`, without importing the harness. Raises UsageError, DataError or PolicyError."""
    require_harness()
    items = _split_arguments(arguments)
    if not items:
        raise UsageError("--tasks: give names of the harness's tasks, or files of your own")

    paths = (Path(item).expanduser() for item in items if is_path(item))
    by_path = {task.path: task for path in paths for task in tasks_at(path)}
    by_name: dict[str, OwnTask] = {}
    for task in by_path.values():
        name = _distinct_name(task, by_path.values())
        if name in by_name:
            raise UsageError(f"{by_name[name].path} and {task.path} are both the task {name}: rename one")
        by_name[name] = _apply_policies(replace(task, name=name), jurisdiction, warn)

    built_in_names = tuple(item for item in items if not is_path(item))
    return TaskSelection(tuple(by_name.values()), built_in_names)


def _distinct_name(task: OwnTask, all_tasks: Iterable[OwnTask]) -> str:
    """Return a task's name. Files of questions that share a name, such as de/exam.csv and fr/exam.csv, use paths."""
    namesakes = [other.path for other in all_tasks if other.name == task.name]
    if len(namesakes) > 1 and not task.yaml_files:
        return str(task.path.relative_to(os.path.commonpath(namesakes)))
    return task.name


def _apply_policies(task: OwnTask, jurisdiction: str | None, warn: Callable[[str], None]) -> OwnTask:
    """Check that all of a task's data files may be scored, and return it with the first one's encoding and quoting."""
    allowed: list[TextFile] = []
    for path in task.files:
        files, _ = find_text(path, None, jurisdiction, warn)
        allowed.append(files[0])
    first = allowed[0] if allowed else TextFile(task.path, field="")
    return replace(task, encoding=first.encoding, quoting=first.quoting)


def _split_arguments(arguments: Sequence[str]) -> list[str]:
    """Split each value at its commas unless it is an existing path, and drop empty and repeated items."""
    items: list[str] = []
    for argument in arguments:
        parts = [argument] if Path(argument).exists() else argument.split(",")
        items += [part.strip() for part in parts if part.strip()]
    return list(dict.fromkeys(items))


def load_tasks(
    selection: TaskSelection, scratch: Path, report: Callable[[str], None], *, allows_code: bool
) -> "list[LoadedTasks]":
    """Import the harness, and load the selected tasks with their data. Raises UsageError or DataError."""
    report("loading the harness")
    from peers.tools.eval_tasks.confined import CodeError
    from peers.tools.eval_tasks.loading import load_named, load_own

    try:
        tasks = [load_own(task, scratch, allows_code=allows_code) for task in selection.own]
        if selection.names:
            tasks += load_named(selection.names, report, allows_code=allows_code)
    except CodeError as error:
        raise UsageError(f"{error}: if you trust that code with your rights here, give --allow-code") from None
    return tasks

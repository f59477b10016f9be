"""Finds the text and the tasks that `tapestry eval` scores a model on, and formats the results of tasks.

The command uses the three parts of this module in order:

1. `find_text` resolves `--text` to files, on which the model's loss is measured.
2. `find_tasks` and `load_tasks` resolve `--tasks` to benchmarks for lm-evaluation-harness, *the harness*.
3. `results_with_round0` and `task_table` compare the tasks' results with those of *round 0*, the run's initial weights.

Evaluation data needs no policy. But if a policy.toml covers a file, in its own folder or any folder above, that policy
decides whether the file may be used.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from peers.data.accounting import Accounting
from peers.data.formats.missing_text import FieldError
from peers.data.formats.remarks import Remarks
from peers.data.formats.rows import TEXT_FIELD
from peers.data.gather import DataFile, documents_in
from peers.tools.eval_tasks.task_files import OwnTask, is_path, require_harness, tasks_at
from swarm.charter.countries import code_of, format_country
from swarm.errors import DataError, PolicyError, UsageError
from swarm.sandbox.levels import NONE
from swarm.sovereignty.files.data_folder import (
    ABOUT_DATA,
    LeftOut,
    describe_left_out,
    list_folder,
    metadata_keyword,
    unknown_format,
)
from swarm.sovereignty.files.formats import DATA_SUFFIXES, format_of
from swarm.sovereignty.files.labelling import LabelledFile, survey
from swarm.sovereignty.files.patterns import Patterns
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.policy import POLICY_NAME, Quoting, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use
from swarm.text.escaping import printable

if TYPE_CHECKING:
    from peers.tools.eval_tasks.loading import LoadedTasks
    from peers.tools.eval_tasks.scoring import TaskResult


@dataclass(frozen=True)
class TextFile:
    """A file to score on, with the settings for reading it."""

    path: Path
    field: str
    """The column or key that holds the text, in a file with rows."""
    encoding: str = ""
    quoting: Quoting = "auto"
    remarks: Remarks | None = None
    """Collects the reader's notes for the user, such as the number of rows that it skipped."""

    def documents(self, max_characters: int) -> Iterator[str]:
        """Yield the file's documents, cut to a length and with Unix line ends. Raises DataError or OSError."""
        file_format = format_of(self.path.name)
        with self.path.open("rb") as file:
            parts = self._read_parts(file)
            # Each part is a document if the format has rows or is read whole. Plain text is a single document.
            parts_are_documents = file_format is not None and (file_format.has_rows or file_format.is_document)
            documents = parts if parts_are_documents else [_join_up_to(parts, max_characters)]
            for document in documents:
                text = document[:max_characters].encode("utf-8", "replace").decode()  # JSON can hold half a character
                yield text.replace("\r\n", "\n").replace("\r", "\n")

    @property
    def source(self) -> DataFile:
        """The same file in the form that the data readers take."""
        return DataFile(path=os.fsencode(self.path), field=self.field, encoding=self.encoding, quoting=self.quoting)

    def _read_parts(self, file: BinaryIO) -> Iterator[str]:
        try:
            yield from documents_in(file, self.source, self.remarks)
        except FieldError as error:
            raise DataError(f"{error.problem} (--field names another, such as {error.likely!r})") from None


def find_text(
    text: Path, field: str | None, jurisdiction: str | None, warn: Callable[[str], None]
) -> tuple[list[TextFile], Accounting]:
    """Return the files that may be scored, and an account of those that are left out and why.

    Each file is decided by the nearest policy that covers it. A file that no policy covers is allowed.

    Args:
        text: the path of a file or folder.
        field: the column or key with the text, or None for the one in the policy, or else the default.
        jurisdiction: the country that this machine is in, or None if the user has not said.

    Raises:
        UsageError, DataError: there is no text.
        PolicyError: a policy is broken, or allows none of the text here.
    """
    if not text.exists():
        raise UsageError(f"--text: {text} does not exist")
    root = text.resolve()
    # A file stays undecided until a policy covers it.
    undecided, left_out = _list_data_files(root)
    remarks = Remarks()
    files: list[TextFile] = []
    refusals: list[PolicyError] = []

    # Deeper folders come first, so the policy nearest to a file decides.
    for folder in sorted({folder for path in undecided for folder in path.parents}, reverse=True):
        name_of = {path: path.relative_to(folder).as_posix() for path in undecided if path.is_relative_to(folder)}
        if not name_of or not (folder / POLICY_NAME).is_file():
            continue
        policy = read_policy(folder / POLICY_NAME)
        matches_by_name = Patterns([dataset.files for dataset in policy.datasets]).assign(name_of.values()).matching
        # A policy inside `root` covers all files below it. One further up covers only those that its patterns match.
        covered = {path for path, name in name_of.items() if matches_by_name[name] or folder.is_relative_to(root)}
        if not covered:
            continue

        # Assign each file in the folder to its data set, and apply that data set's rules to the covered ones.
        assignment = survey(folder, policy)
        left_out += [entry for entry in assignment.left_out if entry.path in covered]
        for file in assignment.labelled:
            if file.path not in covered:
                continue
            dataset = file.dataset
            refusal = _policy_refusal(file, policy.isolation, jurisdiction)
            if refusal is None:
                files.append(TextFile(file.path, field or dataset.field, dataset.encoding, dataset.quoting, remarks))
            else:
                refusals.append(refusal)
                left_out.append(LeftOut(file.path, f"the policy does not allow its data set {dataset.name} here"))
        undecided = [path for path in undecided if path not in covered]

    # No policy covers the remaining files, so they are allowed.
    files += [TextFile(path, field or TEXT_FIELD, remarks=remarks) for path in undecided]

    if not files:
        if refusals:
            raise refusals[0]
        problem = f"{text} holds no text: give files that end in {', '.join(DATA_SUFFIXES)}"
        raise DataError("; ".join((problem, *describe_left_out(left_out))))
    if refusals:
        warn(f"the policy leaves out {len(refusals):,} of {len(refusals) + len(files):,} files; {refusals[0]}")
    read_bytes = sum(file.path.stat().st_size for file in files)
    return sorted(files, key=lambda file: file.path), Accounting(root, read_bytes, left_out, remarks=remarks)


def _list_data_files(root: Path) -> tuple[list[Path], list[LeftOut]]:
    """Return the data files at `root`, and the other files with the reasons for leaving them out.

    In a folder, files that only describe the data, such as a README, are left out. If `root` itself is such a file, the
    user has asked for it, so it counts as data.
    """
    if not root.is_dir():
        if format_of(root.name):
            return [root], []
        return [], [unknown_format(root, root.stat().st_size)]
    listing = list_folder(root, enter_hidden=False)
    data_files = [file.path for file in listing.files if not metadata_keyword(file.path.name)]
    descriptions = [LeftOut(file.path, ABOUT_DATA) for file in listing.files if metadata_keyword(file.path.name)]
    others = [entry for entry in listing.left_out if entry.path.name != POLICY_NAME]
    return data_files, [*descriptions, *others]


def _policy_refusal(file: LabelledFile, isolation: str, jurisdiction: str | None) -> PolicyError | None:
    """Return the reason why a labelled file may not be scored on this machine, if there is one."""
    dataset = file.dataset
    if Use.EVALUATION not in dataset.uses:
        remedy = f'add "{Use.EVALUATION}" to the `uses` of data set {dataset.name}, or give other text'
        return PolicyError(f"{file.path} is not for evaluation: {remedy}", Reason.PURPOSE_MISMATCH)
    country = "" if jurisdiction is None else code_of(jurisdiction, "--jurisdiction", [dataset.residency])
    if not restrictions_of(dataset, isolation).may_be_used_in(country):
        remedy = f"if this machine is there, give --jurisdiction {dataset.residency}"
        return PolicyError(
            f"{file.path} stays in {format_country(dataset.residency)}: {remedy}", Reason.OUTSIDE_RESIDENCY
        )
    if isolation != NONE:
        cause = f"{file.path} needs isolation {isolation}, and `tapestry eval` has no sandbox"
        return PolicyError(f"{cause}: give other text", Reason.ISOLATION_TOO_LOW)
    return None


def _join_up_to(parts: Iterator[str], max_characters: int) -> str:
    text = ""
    for part in parts:
        text += part
        if len(text) >= max_characters:
            break
    return text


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
    # An item is the name of a built-in task, or a path that may hold several tasks of the user's own.
    by_path = {task.path: task for item in items if is_path(item) for task in tasks_at(Path(item).expanduser())}

    by_name: dict[str, OwnTask] = {}
    for path, task in by_path.items():
        name = task.name
        namesakes = [other.path for other in by_path.values() if other.name == task.name]
        # A task without a YAML file is named after its file of questions. Tell de/exam.csv from fr/exam.csv by path.
        if len(namesakes) > 1 and not task.yaml_files:
            name = str(path.relative_to(os.path.commonpath(namesakes)))
        if name in by_name:
            raise UsageError(f"{by_name[name].path} and {path} are both the task {name}: rename one")

        # Every data file must be allowed, and the first one's policy says how the task's files are read.
        allowed: list[TextFile] = []
        for data_path in task.files:
            text_files, _ = find_text(data_path, None, jurisdiction, warn)
            allowed.append(text_files[0])
        first = allowed[0] if allowed else TextFile(path, "")
        by_name[name] = replace(task, name=name, encoding=first.encoding, quoting=first.quoting)
    return TaskSelection(tuple(by_name.values()), tuple(item for item in items if not is_path(item)))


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

"""Finds the text and the tasks of `tapestry eval`. They need no policy, but a policy that covers them decides."""

import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from peers.data.accounting import Accounting
from peers.data.formats.fields import FieldError
from peers.data.formats.remarks import Remarks
from peers.data.formats.rows import TEXT_FIELD
from peers.data.gather import DataFile, documents_in
from peers.tools.eval_tasks.task_files import OwnTask, is_path, require_harness, tasks_at
from swarm.charter.countries import code_of, named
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
    """A data file, and how to read it."""

    path: Path
    field: str
    encoding: str = ""
    quoting: Quoting = "auto"
    remarks: Remarks | None = None

    def documents(self, most_characters: int) -> Iterator[str]:
        """The documents in order, each cut at a length, with the line ends of Unix. Raises DataError or OSError."""
        form = format_of(self.path.name)
        with self.path.open("rb") as file:
            parts = self._parts(file)
            for text in parts if form and (form.has_rows or form.is_document) else [_joined(parts, most_characters)]:
                whole = text[:most_characters].encode("utf-8", "replace").decode()  # JSON can hold half a character
                yield whole.replace("\r\n", "\n").replace("\r", "\n")

    @property
    def source(self) -> DataFile:
        return DataFile(path=os.fsencode(self.path), field=self.field, encoding=self.encoding, quoting=self.quoting)

    def _parts(self, file: BinaryIO) -> Iterator[str]:
        try:
            yield from documents_in(file, self.source, self.remarks)
        except FieldError as error:
            raise DataError(f"{error.lack} (--field names another, such as {error.likely!r})") from None


def find_text(
    text: Path, field: str | None, jurisdiction: str | None, warn: Callable[[str], None]
) -> tuple[list[TextFile], Accounting]:
    """The files of a folder, or the one file, that may be scored; and the others.

    Raises:
        UsageError, DataError: there is no text.
        PolicyError: a policy is broken, or allows none of the text here.
    """
    if not text.exists():
        raise UsageError(f"--text: {text} does not exist")
    root = text.resolve()
    paths, left_out = _listed(root)
    remarks = Remarks()
    found: list[TextFile] = []
    refusals: list[PolicyError] = []
    # The nearest policy goes first. One above `text` counts for the files that it covers.
    for folder in sorted({folder for path in paths for folder in path.parents}, reverse=True):
        names = {path: path.relative_to(folder).as_posix() for path in paths if path.is_relative_to(folder)}
        if not names or not (folder / POLICY_NAME).is_file():
            continue
        policy = read_policy(folder / POLICY_NAME)
        matching = Patterns([dataset.files for dataset in policy.datasets]).assign(names.values()).matching
        ruled = {path for path, name in names.items() if matching[name] or folder.is_relative_to(root)}
        if not ruled:
            continue
        surveyed = survey(folder, policy)
        left_out += [each for each in surveyed.left_out if each.path in ruled]
        for file in (each for each in surveyed.labelled if each.path in ruled):
            dataset, refusal = file.dataset, _refusal(file, policy.isolation, jurisdiction)
            if refusal is None:
                found.append(TextFile(file.path, field or dataset.field, dataset.encoding, dataset.quoting, remarks))
            else:
                refusals.append(refusal)
                left_out.append(LeftOut(file.path, f"the policy does not allow its data set {dataset.name} here"))
        paths = [path for path in paths if path not in ruled]
    found += [TextFile(path, field or TEXT_FIELD, remarks=remarks) for path in paths]
    if not found:
        lack = "; ".join(
            (f"{text} holds no text: give files that end in {', '.join(DATA_SUFFIXES)}", *describe_left_out(left_out))
        )
        raise refusals[0] if refusals else DataError(lack)
    if refusals:
        warn(f"the policy leaves out {len(refusals):,} of {len(refusals) + len(found):,} files; {refusals[0]}")
    read_bytes = sum(file.path.stat().st_size for file in found)
    return sorted(found, key=lambda file: file.path), Accounting(root, read_bytes, left_out, remarks=remarks)


def _listed(root: Path) -> tuple[list[Path], list[LeftOut]]:
    """The data files of a folder, or the one file; and the others. A card counts only if it is the one file."""
    if not root.is_dir():
        return ([root], []) if format_of(root.name) else ([], [unknown_format(root, root.stat().st_size)])
    listing = list_folder(root, enter_hidden=False)
    cards = [LeftOut(file.path, ABOUT_DATA) for file in listing.files if metadata_keyword(file.path.name)]
    others = [each for each in listing.left_out if each.path.name != POLICY_NAME]
    return [file.path for file in listing.files if not metadata_keyword(file.path.name)], [*cards, *others]


def _refusal(file: LabelledFile, isolation: str, jurisdiction: str | None) -> PolicyError | None:
    dataset = file.dataset
    if Use.EVALUATION not in dataset.uses:
        remedy = f'add "{Use.EVALUATION}" to the `uses` of data set {dataset.name}, or give other text'
        return PolicyError(f"{file.path} is not for evaluation: {remedy}", Reason.PURPOSE_MISMATCH)
    here = "" if jurisdiction is None else code_of(jurisdiction, "--jurisdiction", [dataset.residency])
    if not restrictions_of(dataset, isolation).may_be_used_in(here):
        remedy = f"if this machine is there, give --jurisdiction {dataset.residency}"
        return PolicyError(f"{file.path} stays in {named(dataset.residency)}: {remedy}", Reason.OUTSIDE_RESIDENCY)
    if isolation != NONE:
        cause = f"{file.path} needs isolation {isolation}, and `tapestry eval` has no sandbox"
        return PolicyError(f"{cause}: give other text", Reason.ISOLATION_TOO_LOW)
    return None


def _joined(parts: Iterator[str], most_characters: int) -> str:
    text = ""
    for part in parts:
        text += part
        if len(text) >= most_characters:
            break
    return text


@dataclass(frozen=True)
class TaskSelection:
    """The tasks of `--tasks`."""

    own: tuple[OwnTask, ...]
    names: tuple[str, ...]
    """Of the harness's tasks."""


def find_tasks(typed: Sequence[str], jurisdiction: str | None, warn: Callable[[str], None]) -> TaskSelection:
    """Reads lists of names and paths, without the harness. Raises UsageError, DataError or PolicyError."""
    require_harness()
    split = (each.strip() for text in typed for each in ([text] if Path(text).exists() else text.split(",")))
    words = list(dict.fromkeys(filter(None, split)))
    if not words:
        raise UsageError("--tasks: give names of the harness's tasks, or files of your own")
    found = {task.path: task for word in words if is_path(word) for task in tasks_at(Path(word).expanduser())}
    own: dict[str, OwnTask] = {}
    for path, task in found.items():
        name, namesakes = task.name, [each.path for each in found.values() if each.name == task.name]
        if len(namesakes) > 1 and not task.described_in:  # such as de/exam.csv and fr/exam.csv
            name = str(path.relative_to(os.path.commonpath(namesakes)))
        if name in own:
            raise UsageError(f"{own[name].path} and {path} are both the task {name}: rename one")
        allowed = [find_text(each, None, jurisdiction, warn)[0][0] for each in task.files] or [TextFile(path, "")]
        own[name] = replace(task, name=name, encoding=allowed[0].encoding, quoting=allowed[0].quoting)
    return TaskSelection(tuple(own.values()), tuple(word for word in words if not is_path(word)))


def load_tasks(
    wanted: TaskSelection, scratch: Path, say: Callable[[str], None], *, allows_code: bool
) -> "list[LoadedTasks]":
    """Raises UsageError or DataError."""
    say("loading the harness")
    from peers.tools.eval_tasks.confined import CodeError
    from peers.tools.eval_tasks.loading import load_named, load_own

    try:
        own = [load_own(task, scratch, allows_code=allows_code) for task in wanted.own]
        return own + (load_named(wanted.names, say, allows_code=allows_code) if wanted.names else [])
    except CodeError as error:
        raise UsageError(f"{error}: if you trust that code with your rights here, give --allow-code") from None


def results_with_round0(now: "Sequence[TaskResult]", first: "Sequence[TaskResult] | None") -> list[dict[str, Any]]:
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

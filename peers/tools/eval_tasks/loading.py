"""Loads evaluation tasks and their data with lm-evaluation-harness: built-in ones by name, and a user's from files."""

import difflib
import json
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import datasets
import datasets.config
import lm_eval.utils
from datasets.exceptions import DatasetNotFoundError, DatasetsError
from huggingface_hub import constants, get_session
from jinja2 import meta
from lm_eval.tasks import TaskManager
from lm_eval.tasks._yaml_loader import load_yaml

from peers.data.formats.cells import json_types, parse_structure
from peers.data.formats.fields import Row
from peers.data.questions import read_questions, task_rows
from peers.documents.remarks import Remarks
from peers.models.hub_download import HTTP_ERROR
from peers.tools.eval_tasks.confined import CodeError, confined
from peers.tools.eval_tasks.hub_metrics import refuse_late_metrics
from peers.tools.eval_tasks.task_files import OwnTask
from swarm.errors import DataError, UsageError
from swarm.runtime.install_commands import hub_login_command

_QUESTIONS_CONFIG: Mapping[str, Any] = {
    "output_type": "multiple_choice",
    "test_split": "test",
    "fewshot_split": "test",  # the harness never shows a question as its own example
    "doc_to_text": "question",
    "doc_to_choice": "choices",
    "doc_to_target": "answer",
}
"""The task config for a file of questions. The prompt adds no words, since the questions may be in any language."""
_HUB_TIMEOUT_S = 5.0
_MAX_SUGGESTIONS = 3


@dataclass(frozen=True)
class LoadedTasks:
    """One task, or all tasks of one of the harness's groups, ready for scoring any number of models."""

    name: str
    tasks: Mapping[str, Any]
    groups: Mapping[str, Any]
    allows_code: bool
    is_private: bool
    """Whether the data is the user's own, so that no message may quote it."""
    remarks: Sequence[str] = ()
    """The readers' remarks on the data files."""


def load_own(task: OwnTask, scratch: Path, *, allows_code: bool = False) -> LoadedTasks:
    """Load a user's own task. Local data needs no network, and is copied nowhere except below `scratch`.

    Raises:
        CodeError: the task needs code that is not allowed.
        DataError: the task or its data cannot be used.
    """
    if task.has_code and not allows_code:
        raise CodeError(f"{task.path} names Python functions (`!function`)")
    remarks = Remarks()
    with confined(str(task.path), allows_code=allows_code, is_private=True):
        if not task.yaml_files:  # it has no YAML file, so it is a plain file of questions
            data = {"test": datasets.Dataset.from_list(_read_examples(task, remarks))}
            config = {**_QUESTIONS_CONFIG, "task": task.name, "custom_dataset": _dataset_factory(data)}
        else:
            config = load_yaml(task.path, resolve_func=allows_code)
            if task.splits:
                config["custom_dataset"] = _dataset_factory(_load_local_data(task, config, scratch, remarks))
        is_online = not task.splits and _is_hub_reached()
        with _hub_access(task.name, is_online=is_online):
            contents = TaskManager(include_defaults=False).load([config])

    loaded = LoadedTasks(task.name, contents["tasks"], {}, allows_code, is_private=True, remarks=remarks.lines)
    _refuse_unsafe_code(loaded)
    return loaded


def load_named(names: Sequence[str], report: Callable[[str], None], *, allows_code: bool = False) -> list[LoadedTasks]:
    """Load the harness's own tasks, groups and tags. Their data comes from the hub, or else from its cache.

    Raises:
        UsageError: a name is unknown.
        CodeError: a task needs code that is not allowed.
        DataError: a task or its data is not available.
    """
    report("reading the harness's list of tasks")
    with confined("its list of tasks", allows_code=allows_code, is_private=False):
        manager = TaskManager()
    matches = [match for name in names for match in _match_name(name, manager)]
    is_online = _is_hub_reached()

    all_loaded: list[LoadedTasks] = []
    for name in dict.fromkeys(matches):
        report(f"loading the data of {name}")
        with confined(name, allows_code=allows_code, is_private=False), _hub_access(name, is_online=is_online):
            contents = manager.load([name])
        loaded = LoadedTasks(name, contents["tasks"], contents.get("groups", {}), allows_code, is_private=False)
        _refuse_unsafe_code(loaded)
        all_loaded.append(loaded)
    return all_loaded


def _match_name(name: str, manager: TaskManager) -> list[str]:
    """Return the tasks that a name or pattern matches. Raises UsageError, with suggestions, if there are none."""
    matches = manager.match_tasks([name])
    if matches:
        return matches

    spellings = {task.casefold(): task for task in manager.all_tasks}
    completions = sorted((task for task in spellings if task.startswith(name.casefold())), key=len)
    similar = difflib.get_close_matches(name.casefold(), spellings, _MAX_SUGGESTIONS)
    suggestions = [spellings[task] for task in dict.fromkeys([*completions[:_MAX_SUGGESTIONS], *similar])]
    guess = f" (did you mean {', '.join(suggestions)}?)" if suggestions else ""
    raise UsageError(f"{name} is no file, and no task of the harness{guess}: `lm-eval ls tasks` lists those")


def _dataset_factory(data: Any) -> Callable[..., Any]:
    """Wrap loaded data in a function, which is what the harness's `custom_dataset` takes."""

    def dataset(**_: object) -> Any:
        return data

    return dataset


def _read_examples(task: OwnTask, remarks: Remarks) -> list[dict[str, Any]]:
    """Return a file's questions with the fields that `_QUESTIONS_CONFIG` names."""
    questions = read_questions(task.data_file(task.path), remarks)
    return [{"question": item.prompt, "choices": item.choices, "answer": item.answer} for item in questions]


def _rows_of(task: OwnTask, path: Path, wanted: Collection[str], remarks: Remarks) -> Iterator[tuple[str, Row]]:
    """Yield the rows of one data file of a YAML task."""
    return task_rows(task.data_file(path), wanted, remarks, f"name the columns as {task.path.name} does")


def _load_local_data(task: OwnTask, config: dict[str, Any], scratch: Path, remarks: Remarks) -> Any:
    """Load the data files of a YAML task, by split."""
    used_splits = [config.get(f"{kind}_split") for kind in ("test", "validation", "training", "fewshot")]
    has_scored_split = config.get("test_split") or config.get("validation_split")
    if not has_scored_split or not {split for split in used_splits if split} <= task.splits.keys():
        raise DataError(f"{task.path}: `test_split` and the other splits must be among {', '.join(task.splits)}")

    if config["dataset_path"] == "csv":
        if not task.has_code and config["dataset_kwargs"].keys() == {"data_files"}:
            return {split: _read_csv(task, paths, config, remarks) for split, paths in task.splits.items()}
        # The task's options and code are written for `datasets`, to which a choice such as "None" is a missing value.
        config["dataset_kwargs"] = {"keep_default_na": False, "na_values": [""]} | config["dataset_kwargs"]

    files = {split: [str(path) for path in paths] for split, paths in task.splits.items()}
    options: dict[str, Any] = {**config["dataset_kwargs"], "data_files": files, "cache_dir": str(scratch / "datasets")}
    try:
        with _hub_access(task.name, is_online=False):
            return datasets.load_dataset(config["dataset_path"], **options)
    except DatasetsError, ValueError:
        if config["dataset_path"] == "json":
            # Read the files with our own reader, whose error names the faulty line without quoting it.
            for path in task.files:
                for _ in _rows_of(task, path, (), remarks):
                    pass
        remedy = "give each field one type in all rows, and check `dataset_kwargs`, such as a table's `delimiter`"
        raise DataError(f"{task.path}: its data cannot be read; {remedy}") from None


def _read_csv(task: OwnTask, paths: Sequence[Path], config: dict[str, Any], remarks: Remarks) -> Any:
    """Read CSV files into a data set with the column types that `datasets` would infer, but with choices as text."""
    text_spec = str(config.get("doc_to_text") or "")
    target_spec = str(config.get("doc_to_target") or "")
    choice_spec = str(config.get("doc_to_choice") or "")
    prompt_columns = _columns_in(text_spec) | _columns_in(target_spec)
    choice_columns = _columns_in(choice_spec)
    needed_columns = (prompt_columns | choice_columns) - {""}
    rows = [row for path in paths for _, row in _rows_of(task, path, needed_columns, remarks)]
    if not rows:
        raise DataError(f"{paths[0]} has no rows")

    columns: dict[str, list[Any]] = {}
    for name in dict.fromkeys(name for row in rows for name in row):
        cells = [str(row.get(name, "")) or None for row in rows]
        lower_cells = [cell.lower() if cell else None for cell in cells]  # JSON spells True and False in lower case
        if name == choice_spec:  # each cell is a whole list of choices
            columns[name] = [parse_structure(cell, str(paths[0])) for cell in cells]
        elif name not in choice_columns and json_types(lower_cells) in ({int}, {float}, {int, float}, {bool}):
            columns[name] = [json.loads(cell) if cell else None for cell in lower_cells]
        else:
            columns[name] = cells
    return datasets.Dataset.from_dict(columns)


def _columns_in(spec: str) -> set[str]:
    """Return the columns that a `doc_to_*` setting uses. It is either a Jinja template or the name of one column."""
    if "{" in spec:
        return meta.find_undeclared_variables(lm_eval.utils.env.parse(spec))
    return {spec}


def _is_hub_reached() -> bool:
    """Probe the hub once, because the libraries would keep trying for minutes if it is unreachable."""
    try:
        return get_session().head(constants.ENDPOINT, timeout=_HUB_TIMEOUT_S).status_code < 500
    except HTTP_ERROR, OSError:
        return False


@contextmanager
def _hub_access(name: str, *, is_online: bool) -> Generator[None]:
    """Put the libraries into offline mode unless `is_online`, and explain a data set that is not available."""
    is_offline = not is_online or datasets.config.HF_HUB_OFFLINE
    try:
        with (
            patch.object(datasets.config, "HF_HUB_OFFLINE", is_offline),
            patch.object(constants, "HF_HUB_OFFLINE", is_offline),
        ):
            yield
    except ConnectionError, DatasetNotFoundError, HTTP_ERROR:
        if is_offline:
            cause = "is out of reach, and its cache here lacks it"
            remedy = "connect once"
        else:
            cause = "does not give it to this machine"
            remedy = f"if the data set is gated, accept its terms and run `{hub_login_command()}`"
        raise DataError(
            f"{name} needs a data set from Hugging Face. The hub {cause}: {remedy}, or give a task with local data"
        ) from None


def _refuse_unsafe_code(loaded: LoadedTasks) -> None:
    for name, task in loaded.tasks.items():
        refuse_late_metrics(name, task)
        if getattr(task, "UNSAFE_CODE", False) and not loaded.allows_code:
            raise CodeError(f"{name} runs the code that the model writes")

"""Lets the harness load tasks with their data: its own by name, and a member's from files."""

import difflib
import json
from collections.abc import Callable, Generator, Mapping, Sequence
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
from peers.data.formats.remarks import Remarks
from peers.models.hub_download import HTTP_ERROR
from peers.tools.eval_tasks.confined import CodeError, confined
from peers.tools.eval_tasks.hub_metrics import refuse_late_metrics
from peers.tools.eval_tasks.questions import read_questions, task_rows
from peers.tools.eval_tasks.task_files import OwnTask
from swarm.errors import DataError, UsageError

AS_TASK: Mapping[str, Any] = {
    "output_type": "multiple_choice",
    "test_split": "test",
    "fewshot_split": "test",  # the harness never shows a question as its own example
    "doc_to_text": "question",
    "doc_to_choice": "choices",
    "doc_to_target": "answer",
}
"""The questions in the harness's words. The prompt has no words of ours, since the questions may be in any language."""
HUB_ANSWER_S = 5.0


@dataclass(frozen=True)
class LoadedTasks:
    """One task, or the tasks of one of the harness's groups, ready for any number of models."""

    name: str
    tasks: Mapping[str, Any]
    groups: Mapping[str, Any]
    allows_code: bool
    is_private: bool
    remarks: Sequence[str] = ()
    """On its files."""


def load_own(task: OwnTask, scratch: Path, *, allows_code: bool = False) -> LoadedTasks:
    """A member's task. Local data needs no network, and its only copy lies below `scratch`.

    Raises:
        CodeError: the task needs code that is not allowed.
        DataError: the task or its data cannot be used.
    """
    if task.has_code and not allows_code:
        raise CodeError(f"{task.path} names Python functions (`!function`)")
    remarks = Remarks()
    with confined(str(task.path), allows_code=allows_code, is_private=True):
        if not task.described_in:
            data = {"test": datasets.Dataset.from_list(read_questions(task, remarks))}
            config = {**AS_TASK, "task": task.name, "custom_dataset": _giving(data)}
        else:
            config = load_yaml(task.path, resolve_func=allows_code)
            if task.splits:
                config["custom_dataset"] = _giving(_local_data(task, config, scratch, remarks))
        with _hub(task.name, is_reached=not task.splits and _is_hub_reached()):
            found = TaskManager(include_defaults=False).load([config])
    return _checked(LoadedTasks(task.name, found["tasks"], {}, allows_code, is_private=True, remarks=remarks.lines))


def load_named(names: Sequence[str], say: Callable[[str], None], *, allows_code: bool = False) -> list[LoadedTasks]:
    """The harness's own tasks, groups and tags. Their data comes from the hub, or else from its cache.

    Raises:
        UsageError: a name is unknown.
        CodeError: a task needs code that is not allowed.
        DataError: a task or its data cannot be had.
    """
    say("reading the harness's list of tasks")
    with confined("its list of tasks", allows_code=allows_code, is_private=False):
        manager = TaskManager()
    matched = list(dict.fromkeys(each for name in names for each in _matching(name, manager)))
    is_reached = _is_hub_reached()
    loaded: list[LoadedTasks] = []
    for name in matched:
        say(f"loading the data of {name}")
        with confined(name, allows_code=allows_code, is_private=False), _hub(name, is_reached=is_reached):
            found = manager.load([name])
        loaded.append(
            _checked(LoadedTasks(name, found["tasks"], found.get("groups", {}), allows_code, is_private=False))
        )
    return loaded


def _matching(name: str, manager: TaskManager) -> list[str]:
    if found := manager.match_tasks([name]):
        return found
    known = {each.casefold(): each for each in manager.all_tasks}
    longer = sorted((each for each in known if each.startswith(name.casefold())), key=len)
    near = list(dict.fromkeys([*longer[:3], *difflib.get_close_matches(name.casefold(), known, 3)]))
    guess = f" (did you mean {', '.join(known[each] for each in near)}?)" if near else ""
    raise UsageError(f"{name} is no file, and no task of the harness{guess}: `lm-eval ls tasks` lists those")


def _giving(data: Any) -> Callable[..., Any]:
    def dataset(**_: object) -> Any:
        return data

    return dataset


def _local_data(task: OwnTask, config: dict[str, Any], scratch: Path, remarks: Remarks) -> Any:
    used = [config.get(f"{kind}_split") for kind in ("test", "validation", "training", "fewshot")]
    if not any(used[:2]) or not {*filter(None, used)} <= task.splits.keys():
        raise DataError(f"{task.path}: `test_split` and the other splits must be among {', '.join(task.splits)}")
    if config["dataset_path"] == "csv":
        if not task.has_code and config["dataset_kwargs"].keys() == {"data_files"}:
            return {split: _table(task, paths, config, remarks) for split, paths in task.splits.items()}
        # The task's options and code are written for `datasets`, to which a choice such as "None" is a missing value.
        config["dataset_kwargs"] = {"keep_default_na": False, "na_values": [""]} | config["dataset_kwargs"]
    files = {split: [str(path) for path in paths] for split, paths in task.splits.items()}
    options: dict[str, Any] = {**config["dataset_kwargs"], "data_files": files, "cache_dir": str(scratch / "datasets")}
    try:
        with _hub(task.name, is_reached=False):
            return datasets.load_dataset(config["dataset_path"], **options)
    except (DatasetsError, ValueError):
        for path in task.files if config["dataset_path"] == "json" else ():
            for _ in task_rows(task, path, (), remarks):
                pass  # our reader names the line, and quotes nothing
        remedy = "give each field one type in all rows, and check `dataset_kwargs`, such as a table's `delimiter`"
        raise DataError(f"{task.path}: its data cannot be read; {remedy}") from None


def _table(task: OwnTask, paths: Sequence[Path], config: dict[str, Any], remarks: Remarks) -> Any:
    """CSV files with the types that a task expects of `datasets`. Choices stay texts."""
    used = [str(config.get(f"doc_to_{key}") or "") for key in ("text", "target", "choice")]
    names = [meta.find_undeclared_variables(lm_eval.utils.env.parse(each)) if "{" in each else {each} for each in used]
    found = [row for path in paths for _, row in task_rows(task, path, set[str]().union(*names) - {""}, remarks)]
    if not found:
        raise DataError(f"{paths[0]} has no rows")
    columns: dict[str, list[Any]] = {}
    for name in dict.fromkeys(name for row in found for name in row):
        columns[name] = cells = [str(row.get(name, "")) or None for row in found]
        lower = [cell and cell.lower() for cell in cells]  # JSON's spelling of True and False
        if name == used[2]:
            columns[name] = [parse_structure(cell, str(paths[0])) for cell in cells]
        elif name not in names[2] and json_types(lower) in ({int}, {float}, {int, float}, {bool}):
            columns[name] = [cell and json.loads(cell) for cell in lower]
    return datasets.Dataset.from_dict(columns)


def _is_hub_reached() -> bool:
    """The libraries would try for minutes."""
    try:
        return get_session().head(constants.ENDPOINT, timeout=HUB_ANSWER_S).status_code < 500
    except (HTTP_ERROR, OSError):
        return False


@contextmanager
def _hub(name: str, *, is_reached: bool) -> Generator[None]:
    """Keeps the libraries from a hub that is out of reach, and explains a data set that cannot be had."""
    is_offline = not is_reached or datasets.config.HF_HUB_OFFLINE
    try:
        with (
            patch.object(datasets.config, "HF_HUB_OFFLINE", is_offline),
            patch.object(constants, "HF_HUB_OFFLINE", is_offline),
        ):
            yield
    except (ConnectionError, DatasetNotFoundError, HTTP_ERROR):
        cause = "is out of reach, and its cache here lacks it" if is_offline else "does not give it to this machine"
        remedy = "connect once" if is_offline else "if the data set is gated, accept its terms and run `hf auth login`"
        raise DataError(
            f"{name} needs a data set from Hugging Face. The hub {cause}: {remedy}, or give a task with local data"
        ) from None


def _checked(loaded: LoadedTasks) -> LoadedTasks:
    for name, task in loaded.tasks.items():
        refuse_late_metrics(name, task)
        if getattr(task, "UNSAFE_CODE", False) and not loaded.allows_code:
            raise CodeError(f"{name} runs the code that the model writes")
    return loaded

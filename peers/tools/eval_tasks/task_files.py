"""Finds a user's own evaluation tasks and their data files, without reading the data or running a task's code.

A task is either a YAML file in the format of lm-evaluation-harness, or a file of questions (`peers.data.questions`).
Knowing the files in advance lets callers ask the data policy before the harness is even imported.
"""

import glob
import os
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import yaml

from peers.data.gather import DataFile
from peers.data.questions import exam_name, has_rows
from swarm.errors import DataError, UsageError
from swarm.runtime.install_commands import install_extra
from swarm.sovereignty.files.formats import format_of
from swarm.sovereignty.policy import Quoting
from swarm.storage.disk import read_file

MAX_YAML_BYTES = 1 << 20
MAX_INCLUDES = 16
_YAML_SUFFIXES = (".yaml", ".yml")
_LOCAL_READERS = ("json", "csv", "parquet", "arrow", "text")
"""The values of `dataset_path` with which the library `datasets` reads `data_files`."""


@dataclass(frozen=True)
class OwnTask:
    """A task that is defined in one of the user's files."""

    path: Path
    name: str
    splits: dict[str, tuple[Path, ...]]
    """Its data files on this machine, by split. Empty if the data comes from the hub, or from the task's code."""
    yaml_files: tuple[Path, ...] = ()
    """Its YAML file and the files that this includes. Empty for a file of questions."""
    has_code: bool = False
    """Whether the YAML names Python functions."""
    encoding: str = ""
    """The encoding of its data, as the data's policy gives it."""
    quoting: Quoting = "auto"
    """The CSV quoting of its data, as the data's policy gives it."""

    @property
    def files(self) -> tuple[Path, ...]:
        """The data files of all splits, each once."""
        return tuple(dict.fromkeys(path for paths in self.splits.values() for path in paths))

    def data_file(self, path: Path) -> DataFile:
        """Return one of its data files, with the settings for reading it."""
        return DataFile(path=os.fsencode(path), encoding=self.encoding, quoting=self.quoting)


def require_harness() -> None:
    """Check that lm-evaluation-harness is installed. Raises UsageError."""
    if find_spec("lm_eval") is None:
        raise UsageError(f"tasks need lm-evaluation-harness: {install_extra('tasks')}")


def is_path(argument: str) -> bool:
    """Return whether an argument means a file or folder, existing or not, rather than a task of the harness."""
    has_known_suffix = argument.lower().endswith(_YAML_SUFFIXES) or format_of(argument) is not None
    return "/" in argument or has_known_suffix or Path(argument).exists()


def tasks_at(path: Path) -> list[OwnTask]:
    """Return the task in a file, or all tasks in a folder: its YAML files, or without any, its files of questions.

    Raises:
        UsageError: the path does not exist, or has no task.
        DataError: a YAML file is malformed, or its data is missing.
    """
    if not path.exists():
        raise UsageError(f"the task {path} does not exist")
    path = path.resolve()
    files = _visible_files(path) if path.is_dir() else [path]
    yaml_files = [file for file in files if file.suffix.lower() in _YAML_SUFFIXES]
    candidates = map(_yaml_task, yaml_files) if yaml_files else map(_questions_task, files)
    tasks = [task for task in candidates if task is not None]
    if not tasks:
        raise UsageError(
            f"{path} holds no task: give a YAML file whose `task` is a name, questions in JSON, CSV, Parquet or "
            "Arrow, or a folder of such files. For a group, give the folder of its tasks"
        )
    return tasks


def _visible_files(folder: Path) -> list[Path]:
    files: list[Path] = []
    for path in folder.rglob("*"):
        is_hidden = any(part.startswith(".") for part in path.relative_to(folder).parts)
        if path.is_file() and not is_hidden:
            files.append(path)
    return sorted(files)


def _questions_task(path: Path) -> OwnTask | None:
    """Return the task for a file of questions, which is named after the file, or None if the file has no rows."""
    if not has_rows(path):
        return None
    return OwnTask(path, exam_name(path), {"test": (path,)})


def _yaml_task(path: Path) -> OwnTask | None:
    """Return the task in a YAML file, or None for a group and for a file that others only include."""
    functions: list[str] = []
    visited: list[Path] = []
    config = _read_yaml(path, functions, visited)
    name = config.get("task")
    if not isinstance(name, str) or "group" in config:
        return None
    return OwnTask(path, name, _find_splits(path, config), tuple(visited), has_code=bool(functions))


def _read_yaml(path: Path, functions: list[str], visited: list[Path]) -> dict[str, Any]:
    """Return a file's keys, merged over those of the files that it includes.

    Args:
        functions: receives the name of each `!function`, which is not imported.
        visited: receives the path of each file that is read.
    """

    class Loader(yaml.SafeLoader):
        """A subclass of its own, so that the constructor below does not affect other users of `SafeLoader`."""

    Loader.add_constructor("!function", lambda _, node: functions.append(str(node.value)))
    visited.append(path.resolve())
    if len(visited) > MAX_INCLUDES + 1:
        raise DataError(f"{visited[0]} includes more than {MAX_INCLUDES} files: remove an `include`")
    if not path.is_file() or path.stat().st_size > MAX_YAML_BYTES:
        raise DataError(f"{path} must be a YAML file of at most {MAX_YAML_BYTES:,} bytes")

    try:
        config: Any = yaml.load(read_file(path) or b"", Loader)
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        # Give only the line number, because the error's own text quotes the file.
        position = getattr(error, "problem_mark", None)
        line = f", line {position.line + 1}" if position else ""
        raise DataError(f"{path}{line}: this is no YAML of a task") from None
    if not isinstance(config, dict):
        return {}

    included: dict[str, Any] = {}
    for name in _as_strings(config.get("include", [])):
        included |= _read_yaml(path.parent / name, functions, visited)
    return included | config


def _find_splits(path: Path, config: dict[str, Any]) -> dict[str, tuple[Path, ...]]:
    """Return a YAML task's local data files by split, or nothing if its data is not local."""
    source = config.get("dataset_path")
    options = config.get("dataset_kwargs")
    data_files: Any = options.get("data_files") if isinstance(options, dict) else None
    is_folder = isinstance(source, str) and any((root / source).is_dir() for root in (path.parent, Path()))
    is_local = source in _LOCAL_READERS or is_folder
    if "custom_dataset" in config or not is_local:
        return {}
    if not data_files or source not in _LOCAL_READERS:
        raise DataError(
            f"{path}: for local data, set `dataset_path` to one of {', '.join(_LOCAL_READERS)}, and name the files in "
            "`data_files` under `dataset_kwargs`"
        )

    patterns_by_split: dict[Any, Any] = data_files if isinstance(data_files, dict) else {"train": data_files}
    splits: dict[str, tuple[Path, ...]] = {}
    for split, patterns in patterns_by_split.items():
        splits[str(split)] = tuple(file for pattern in _as_strings(patterns) for file in _match_files(path, pattern))
    return splits


def _match_files(path: Path, pattern: str) -> list[Path]:
    """Return the files that a pattern matches beside the task's file, or else in the current folder.

    The harness looks only in the current folder, which fails for a task that has been moved together with its data.
    """
    for root in (path.parent, Path.cwd()):
        names = [pattern] if (root / pattern).is_file() else glob.glob(pattern, root_dir=root, recursive=True)  # noqa: PTH207
        files = [(root / name).resolve() for name in sorted(names) if (root / name).is_file()]
        if files:
            return files
    raise DataError(f"{path}: its data {pattern} is neither beside it nor in the current folder")


def _as_strings(value: Any) -> list[str]:
    """Convert a YAML value that is one item or a list of items."""
    return [str(item) for item in value] if isinstance(value, list) else [str(value)]

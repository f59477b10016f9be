"""Finds a member's own tasks and their data files. Reads no data, and runs no code of a task.

A task is a YAML file of the harness, or a file of questions (`questions.py`).
"""

import glob
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import yaml

from swarm.errors import DataError, UsageError
from swarm.runtime.install_commands import install_extra
from swarm.sovereignty.files.formats import format_of
from swarm.sovereignty.policy import Quoting
from swarm.storage.disk import read_file

MAX_YAML_BYTES = 1 << 20
MAX_INCLUDES = 16
_YAML = (".yaml", ".yml")
_READERS = ("json", "csv", "parquet", "arrow", "text")
"""The values of `dataset_path` with which the library `datasets` reads `data_files`."""


@dataclass(frozen=True)
class OwnTask:
    """A task in a file."""

    path: Path
    name: str
    splits: dict[str, tuple[Path, ...]]
    """Its data files on this machine, by split. Empty if the data comes from the hub, or from the task's code."""
    described_in: tuple[Path, ...] = ()
    """Its YAML file, and those that it includes."""
    has_code: bool = False
    """Whether the file names Python functions."""
    encoding: str = ""
    quoting: Quoting = "auto"
    """Both as the policy of its data says."""

    @property
    def files(self) -> tuple[Path, ...]:
        return tuple(dict.fromkeys(path for paths in self.splits.values() for path in paths))


def require_harness() -> None:
    """Raises UsageError if the extra is not installed."""
    if find_spec("lm_eval") is None:
        raise UsageError(f"tasks need lm-evaluation-harness: {install_extra('tasks')}")


def is_path(word: str) -> bool:
    """Whether a word names a file or folder, present or not, and none of the harness's tasks."""
    return "/" in word or word.lower().endswith(_YAML) or format_of(word) is not None or Path(word).exists()


def tasks_at(path: Path) -> list[OwnTask]:
    """The task of a file. A folder gives those of its YAML files; without any, those of its files of rows.

    Raises:
        UsageError: the path does not exist, or holds no task.
        DataError: a YAML file is malformed, or its data is missing.
    """
    if not path.exists():
        raise UsageError(f"the task {path} does not exist")
    path = path.resolve()
    files = [path]
    if path.is_dir():
        inside = (each for each in path.rglob("*") if each.is_file())
        files = sorted(each for each in inside if not any(part[0] == "." for part in each.relative_to(path).parts))
    described = [each for each in files if each.suffix.lower() in _YAML]
    if described:
        found = [task for task in map(_described, described) if task is not None]
    else:
        forms = {each: form for each in files if (form := format_of(each.name)) and form.has_rows}
        names = {each: Path(each.stem if form.packed else each).stem for each, form in forms.items()}
        found = [OwnTask(each, name, {"test": (each,)}) for each, name in names.items()]
    if not found:
        raise UsageError(
            f"{path} holds no task: give a YAML file whose `task` is a name, questions in JSON, CSV, Parquet or "
            "Arrow, or a folder of such files. For a group, give the folder of its tasks"
        )
    return found


def _described(path: Path) -> OwnTask | None:
    """None for a group, and for a file that others only include."""
    functions: list[str] = []
    read: list[Path] = []
    config = _read(path, functions, read)
    name = config.get("task")
    if not isinstance(name, str) or "group" in config:
        return None
    return OwnTask(path, name, _splits(path, config), tuple(read), has_code=bool(functions))


def _read(path: Path, functions: list[str], read: list[Path]) -> dict[str, Any]:
    """A file's keys over those of the files that it includes. Notes those files, and the functions that they name."""

    class Loader(yaml.SafeLoader):
        pass

    Loader.add_constructor("!function", lambda _, node: functions.append(str(node.value)))
    read.append(path.resolve())
    if len(read) > MAX_INCLUDES + 1:
        raise DataError(f"{read[0]} includes more than {MAX_INCLUDES} files: remove an `include`")
    if not path.is_file() or path.stat().st_size > MAX_YAML_BYTES:
        raise DataError(f"{path} must be a YAML file of at most {MAX_YAML_BYTES:,} bytes")
    try:
        config: Any = yaml.load(read_file(path) or b"", Loader)
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)  # the error's own text quotes the file
        raise DataError(f"{path}{f', line {mark.line + 1}' if mark else ''}: this is no YAML of a task") from None
    if not isinstance(config, dict):
        return {}
    included: dict[str, Any] = {}
    for name in _listed(config.get("include", [])):
        included |= _read(path.parent / name, functions, read)
    return included | config


def _splits(path: Path, config: dict[str, Any]) -> dict[str, tuple[Path, ...]]:
    source, options = config.get("dataset_path"), config.get("dataset_kwargs")
    named: Any = options.get("data_files") if isinstance(options, dict) else None
    is_folder = isinstance(source, str) and any((root / source).is_dir() for root in (path.parent, Path()))
    if "custom_dataset" in config or not (source in _READERS or is_folder):
        return {}
    if not named or source not in _READERS:
        raise DataError(
            f"{path}: for local data, set `dataset_path` to one of {', '.join(_READERS)}, and name the files in "
            "`data_files` under `dataset_kwargs`"
        )
    by_split: dict[Any, Any] = named if isinstance(named, dict) else {"train": named}
    return {
        str(split): tuple(file for pattern in _listed(patterns) for file in _matching(path, pattern))
        for split, patterns in by_split.items()
    }


def _matching(path: Path, pattern: str) -> list[Path]:
    """The harness looks in the current folder alone. A task that is moved with its data needs the first place."""
    for root in (path.parent, Path.cwd()):
        names = [pattern] if (root / pattern).is_file() else glob.glob(pattern, root_dir=root, recursive=True)  # noqa: PTH207
        if found := [(root / name).resolve() for name in sorted(names) if (root / name).is_file()]:
            return found
    raise DataError(f"{path}: its data {pattern} is neither beside it nor in the current folder")


def _listed(value: Any) -> list[str]:
    return [str(each) for each in value] if isinstance(value, list) else [str(value)]

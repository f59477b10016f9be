"""Selects the files of a Hugging Face data set that hold its training text. This makes no requests.

The user types an address whose *path* may name a folder, a file, a pattern or a config. A *config* is a named subset of
files, which the data set lists in its *card*, the README. Files of test and validation splits are left out.
"""

import re
from collections.abc import Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import msgspec

from swarm.errors import UsageError
from swarm.sovereignty.files.data_folder import (
    ABOUT_DATA,
    HIDDEN,
    LeftOut,
    metadata_keyword,
    unknown_format,
)
from swarm.sovereignty.files.formats import FileKind, format_of
from swarm.sovereignty.files.patterns import Patterns

_SPLIT_NAME = re.compile(r"(?<![a-z])(train|training|test|testing|validation|valid|val|dev|eval)(?![a-z])")
_TRAIN_SPLITS = {"train", "training"}
_MAX_LISTED_NAMES = 8


class _Split(msgspec.Struct, frozen=True):
    split: str
    path: str | list[str]


class DatasetConfig(msgspec.Struct, frozen=True):
    """An entry of `configs` in a data set's card."""

    config_name: str = "default"
    default: bool = False
    data_dir: str = ""
    data_files: str | list[str | _Split] = "**"

    @property
    def patterns(self) -> list[str]:
        """The file patterns of the training split, or of all splits if none is called `train`."""
        entries = [self.data_files] if isinstance(self.data_files, str) else self.data_files
        train_entries = [entry for entry in entries if isinstance(entry, _Split) and entry.split == "train"]

        patterns: list[str] = []
        for entry in train_entries or entries:
            paths = entry.path if isinstance(entry, _Split) else entry
            patterns += [paths] if isinstance(paths, str) else paths
        return [Path(self.data_dir, pattern).as_posix() for pattern in patterns]

    def covers(self, name: str) -> bool:
        """Return whether a file matches one of the patterns. Unlike a policy's patterns, these may have brackets."""
        for pattern in self.patterns:
            # A star of fnmatch crosses folders, which here only `**` may do.
            has_right_depth = "**" in pattern or name.count("/") == pattern.count("/")
            if has_right_depth and fnmatchcase(name, pattern.replace("**/", "*")):
                return True
        return False


def select_config(path: str, card: Mapping[str, Any], address: str) -> DatasetConfig | None:
    """Return the config that a typed path names, the default one for an empty path, or None for a folder or pattern.

    Raises:
        UsageError: The card has several configs, and no default.
    """
    try:
        configs = msgspec.convert(card.get("configs") or [], list[DatasetConfig], strict=False)
    except msgspec.ValidationError:
        return None

    if not configs:
        return None
    if path:
        for config in configs:
            if config.config_name == path:
                return config
        return None

    for config in configs:
        if config.default or config.config_name == "default" or len(configs) == 1:
            return config
    names = [config.config_name for config in configs]
    raise UsageError(
        f"{address} has {len(names):,} configs ({format_names(names)}): name one, as in {address}/{names[0]}"
    )


def common_folder(patterns: list[str]) -> str:
    """Return the deepest folder that holds all files that the patterns can match, or "" for the whole data set."""
    common: list[str] = []
    for parts in zip(*(pattern.split("/") for pattern in patterns), strict=False):
        part = parts[0]
        has_wildcard = re.search(r"[*?\[]", part)
        if len(set(parts)) > 1 or has_wildcard or format_of(part):
            break
        common.append(part)
    return "/".join(common)


def select_files(sizes: Mapping[str, int], path: str, config: DatasetConfig | None) -> tuple[list[str], list[LeftOut]]:
    """Return the files to pack, in order, and those that are left out although the path or the config covers them."""
    if config is not None:
        covered = sorted(filter(config.covers, sizes))
    else:
        # `Patterns` takes a list of patterns for each data set. Here there is one data set with one pattern.
        patterns = Patterns([[path or "**"]])
        matches_by_file = patterns.assign(sizes).matching
        covered = sorted(name for name in sizes if matches_by_file[name])

    left_out: dict[str, LeftOut] = {}
    for name in covered:
        if name == path:  # A file that is named explicitly is always wanted.
            continue
        omission = _reason_to_leave_out(name, sizes[name], path)
        if omission:
            left_out[name] = omission

    # If some files belong to a training split, leave out those of the other splits.
    splits_by_file = {name: set(_SPLIT_NAME.findall(name.lower())) for name in covered if name not in left_out}
    if any(splits & _TRAIN_SPLITS for splits in splits_by_file.values()):
        for name, splits in splits_by_file.items():
            if splits and not splits & _TRAIN_SPLITS:
                left_out[name] = LeftOut(Path(name), "a test or validation split, which a pattern of its own takes")

    selected = [name for name in covered if name not in left_out and format_of(name)]
    return selected, list(left_out.values())


def format_names(names: list[str]) -> str:
    """Join the first few names with commas."""
    text = ", ".join(names[:_MAX_LISTED_NAMES])
    return f"{text}, ..." if len(names) > _MAX_LISTED_NAMES else text


def _reason_to_leave_out(name: str, size_bytes: int, typed_path: str) -> LeftOut | None:
    """Return why a file is not training text, or None if it is."""
    path = Path(name)
    file_format = format_of(name)
    if any(part.startswith(".") for part in path.parts):
        return LeftOut(path, HIDDEN)
    if file_format is None or file_format.kind is FileKind.TOKENS:
        return unknown_format(path, size_bytes)
    if file_format.is_document and not typed_path.lower().endswith(path.suffix.lower()):  # such as the set's paper
        return LeftOut(path, "its text is extracted only if the address names its ending", size_bytes)
    if metadata_keyword(path.name):
        return LeftOut(path, ABOUT_DATA)
    return None

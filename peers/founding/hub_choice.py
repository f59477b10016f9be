"""Chooses the files of a Hugging Face data set by their names and its card. Reads nothing."""

import re
from collections.abc import Mapping
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import msgspec

from swarm.errors import UsageError
from swarm.sovereignty.files.formats import Kind, format_of
from swarm.sovereignty.files.left_out import ABOUT_DATA, HIDDEN, LeftOut, card_word, unknown_format
from swarm.sovereignty.files.patterns import Patterns

_SPLIT = re.compile(r"(?<![a-z])(train|training|test|testing|validation|valid|val|dev|eval)(?![a-z])")
_TRAIN = {"train", "training"}
_NAMED = 8


class _Split(msgspec.Struct, frozen=True):
    split: str
    path: str | list[str]


class Config(msgspec.Struct, frozen=True):
    """An entry of `configs` in a data set's card."""

    config_name: str = "default"
    default: bool = False
    data_dir: str = ""
    data_files: str | list[str | _Split] = "**"

    @property
    def patterns(self) -> list[str]:
        """Those of the training split, or of all splits if none is called so."""
        entries = [self.data_files] if isinstance(self.data_files, str) else self.data_files
        entries = [each for each in entries if isinstance(each, _Split) and each.split == "train"] or entries
        paths = [each.path if isinstance(each, _Split) else each for each in entries]
        found = [each for path in paths for each in ([path] if isinstance(path, str) else path)]
        return [Path(self.data_dir, each).as_posix() for each in found]

    def covers(self, name: str) -> bool:
        # Unlike a policy's patterns, these have brackets, and a star of fnmatch crosses folders.
        return any(
            fnmatchcase(name, each.replace("**/", "*")) and ("**" in each or name.count("/") == each.count("/"))
            for each in self.patterns
        )


def config_for(path: str, card: Mapping[str, Any], address: str) -> Config | None:
    """The config that a typed path names, or the default one for an empty path. None for a folder or a pattern.

    Raises:
        UsageError: the card has several configs, and no default.
    """
    try:
        configs = msgspec.convert(card.get("configs") or [], list[Config], strict=False)
    except msgspec.ValidationError:
        return None
    if path or not configs:
        return next((config for config in configs if config.config_name == path), None)
    usual = [each for each in configs if each.default or each.config_name == "default" or len(configs) == 1]
    if not usual:
        names = [config.config_name for config in configs]
        raise UsageError(
            f"{address} has {len(names):,} configs ({listed(names)}): name one, as in {address}/{names[0]}"
        )
    return usual[0]


def folder_of(patterns: list[str]) -> str:
    """The deepest folder that holds all files that the patterns can match; empty for the whole data set."""
    common: list[str] = []
    for parts in zip(*(pattern.split("/") for pattern in patterns), strict=False):
        if len(set(parts)) > 1 or re.search(r"[*?\[]", parts[0]) or format_of(parts[0]):
            break
        common.append(parts[0])
    return "/".join(common)


def chosen(sizes: Mapping[str, int], path: str, config: Config | None) -> tuple[list[str], list[LeftOut]]:
    """The files to pack in order, and those that are left out although the path or the config covers them."""
    if config is not None:
        covered = sorted(filter(config.covers, sizes))
    else:
        matching = Patterns([[path or "**"]]).assign(sizes).matching
        covered = sorted(name for name in sizes if matching[name])
    left_out = {name: why for name in covered if name != path and (why := _no_text(name, sizes[name]))}
    splits = {name: set(_SPLIT.findall(name.lower())) for name in covered if name not in left_out}
    if any(_TRAIN & named for named in splits.values()):
        why = "a test or validation split, which a pattern of its own takes"
        left_out |= {name: LeftOut(Path(name), why) for name, named in splits.items() if named and not _TRAIN & named}
    return [name for name in covered if name not in left_out and format_of(name)], list(left_out.values())


def listed(names: list[str]) -> str:
    return ", ".join(names[:_NAMED]) + (", ..." if len(names) > _NAMED else "")


def _no_text(name: str, size_bytes: int) -> LeftOut | None:
    path, form = Path(name), format_of(name)
    if any(part.startswith(".") for part in path.parts):
        return LeftOut(path, HIDDEN)
    if form is None or form.kind is Kind.TOKENS:
        return unknown_format(path, size_bytes)
    return LeftOut(path, ABOUT_DATA) if card_word(path.name) else None

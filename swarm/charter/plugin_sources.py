"""Lets a sandboxed node import a plug-in that was installed with `pip install -e`, without opening its project folder.

That folder may hold private data, so the sandbox gives the node only the plug-in's Python files, and does not even let
it list the folder. Python's own finder needs that listing, so the node finds these files by their names instead.

This module does not import numpy, because the node's parent uses it.
"""

import sys
from collections.abc import Sequence
from functools import cache
from importlib.machinery import ModuleSpec
from importlib.metadata import entry_points
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

CODECS_GROUP = "tapestry.codecs"
OUTER_GROUP = "tapestry.outer_optimizers"


def plugin_source_files() -> tuple[str, ...]:
    """Return the Python files of all installed plug-ins, without running any of their code."""
    files: list[Path] = []
    for name in sorted(_top_level_names()):
        spec = find_spec(name)
        if spec is None:
            continue  # The node reports this if its run needs the plug-in.
        if spec.origin is not None:
            files.append(Path(spec.origin))
        for folder in spec.submodule_search_locations or ():
            files += Path(folder).rglob("*.py")
    # A rule for a folder would cover everything in it.
    return tuple(str(file) for file in files if file.is_file())


@cache
def install_source_finder() -> None:
    """Let this process import plug-ins from folders that it may not list. Further calls do nothing."""
    sys.meta_path.append(_SourceFinder(_top_level_names()))


def _top_level_names() -> set[str]:
    """Return the top-level modules and packages of the distributions that provide plug-ins."""
    installed = entry_points()
    names: set[str] = set()
    for entry_point in (*installed.select(group=CODECS_GROUP), *installed.select(group=OUTER_GROUP)):
        names.add(entry_point.value.partition(":")[0].partition(".")[0].strip())
        if entry_point.dist is not None:
            names.update((entry_point.dist.read_text("top_level.txt") or "").split())
    return {name for name in names if name.isidentifier()}


class _SourceFinder:
    """Finds the modules below some top-level names without listing any folder."""

    def __init__(self, top_level_names: set[str]) -> None:
        self._top_level_names = top_level_names

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        parts = name.split(".")
        if parts[0] not in self._top_level_names:
            return None

        stems = [Path(folder, parts[-1]) for folder in (sys.path if path is None else path)]
        for stem in stems:
            for file in (stem / "__init__.py", stem.with_suffix(".py")):
                if file.is_file():
                    return spec_from_file_location(name, file)

        # A folder without `__init__.py` is a namespace package.
        namespace = ModuleSpec(name, None)
        namespace.submodule_search_locations = [str(stem) for stem in stems if stem.is_dir()]
        return namespace if namespace.submodule_search_locations else None

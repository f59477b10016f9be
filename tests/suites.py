"""Divides CI's tests between `make test` and `make test-long`.

A test is quick unless it has the mark `LONG`, or `long_files.txt` lists its file or folder. Listing a whole file also
saves `make test` the time to import it. Quick tests need neither a network nor root.
"""

from pathlib import Path

import pytest

_TESTS = Path(__file__).parent
_LINES = (_TESTS / "long_files.txt").read_text(encoding="utf-8").splitlines()
LONG_PATHS = frozenset(_TESTS / line for line in _LINES if line and not line.startswith(("#", "!")))
QUICK_FILES = frozenset(_TESTS / line.removeprefix("!") for line in _LINES if line.startswith("!"))
"""The exceptions within long folders."""


def is_long_file(path: Path) -> bool:
    return path not in QUICK_FILES and not LONG_PATHS.isdisjoint((path, *path.parents))


def suite_of(test: pytest.Item) -> str:
    """Return "quick", "long", or "lab" for a test that CI leaves to `make lab NAME=cases`."""
    if test.get_closest_marker("lab"):
        return "lab"
    if test.get_closest_marker("long") or is_long_file(test.path):
        return "long"
    return "quick"

"""Copies the source in a form that Python 3.13 can run, because torchft has no build for a later one.

The copy lets torchft train with the same loop and the same optimizer as every other arm.
"""

import ast
import shutil
from pathlib import Path

from tests.paths import ROOT

_PACKAGES = ("benchmarks", "bootstrap", "peers", "swarm", "tests")


def backport(source: bytes) -> str:
    """Return a module's code with postponed annotations, and with parentheses around lists of exceptions."""
    module = ast.parse(source)
    first_statement = 0 if ast.get_docstring(module) is None else 1
    postponed_annotations = ast.ImportFrom("__future__", [ast.alias("annotations")], level=0)
    module.body.insert(first_statement, postponed_annotations)
    return ast.unparse(module)  # which always writes those parentheses


def write_backport(folder: Path) -> None:
    """Write the backport of all packages into a folder that does not have them yet."""
    for package in _PACKAGES:
        shutil.copytree(
            ROOT / package, folder / package, ignore=shutil.ignore_patterns("__pycache__", "*.so", "test_*")
        )
    for path in folder.rglob("*.py"):
        path.write_text(backport(path.read_bytes()), encoding="utf-8")

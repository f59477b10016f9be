"""The source files that are shipped."""

import ast
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from tests.paths import ROOT

SHIPPED = sorted(path for name in ("swarm", "peers", "bootstrap", "benchmarks") for path in (ROOT / name).rglob("*.py"))


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@cache
def syntax_nodes(path: Path) -> tuple[ast.AST, ...]:
    """Return all nodes of a file's syntax tree, the module first. Callers share them, and must not change them."""
    return tuple(ast.walk(ast.parse(path.read_bytes())))


@dataclass(frozen=True)
class Source:
    """The names that one source file imports, accesses and calls."""

    imports: frozenset[str]
    """Top-level names of everything it imports."""
    attributes: tuple[tuple[str | None, str, int], ...]
    """For each `owner.name`: the owner if that is a plain name, the name, and the line."""
    calls: tuple[tuple[str, int], ...]
    """Plain names that are called, and the line."""


@cache
def read(path: Path) -> Source:
    """Collect the names in a file, once for all rules that look at it."""
    imports: set[str] = set()
    attributes: list[tuple[str | None, str, int]] = []
    calls: list[tuple[str, int]] = []
    for node in syntax_nodes(path):
        match node:
            case ast.Import(names):
                imports.update(alias.name.split(".")[0] for alias in names)
            case ast.ImportFrom(module=str(module), level=0):
                imports.add(module.split(".")[0])
            case ast.Attribute(value=owner, attr=name):
                attributes.append((owner.id if isinstance(owner, ast.Name) else None, name, node.lineno))
            case ast.Call(func=ast.Name(id=name)):
                calls.append((name, node.lineno))
            case _:
                pass
    return Source(frozenset(imports), tuple(attributes), tuple(calls))

"""Finds the strings that a function may print, by following names through the source. Imports none of it.

A name leads to a whole function, class or constant. A string that names a module leads into that child process.
"""

import ast
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

import peers

_ROOT = Path(peers.__file__).parents[1]
_FILES = {
    ".".join(path.relative_to(_ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for package in ("swarm", "peers", "bootstrap", "benchmarks")
    for path in (_ROOT / package).rglob("*.py")
}
_PROGRAM = "<program>"
"""Stands for a module's statements that define nothing, such as its call of `main`."""


def strings_from(start: str) -> Iterator[tuple[str, str]]:
    """Each string with the dotted name of its definition."""
    seen = {start}
    waiting = [start]
    while waiting:
        name = waiting.pop()
        strings, used = _contents(name)
        yield from ((name, text) for text in strings)
        waiting += used - seen
        seen |= used


@cache
def _module(name: str) -> tuple[dict[str, list[ast.AST]], dict[str, str]]:
    """A module's definitions and its imports."""
    tree = ast.parse(_FILES[name].read_text(encoding="utf-8"))
    defined: dict[str, list[ast.AST]] = {}
    for node in tree.body:
        match node:
            case ast.Assign(targets=[ast.Name(id=own)]) | ast.AnnAssign(target=ast.Name(id=own)):
                defined.setdefault(own, []).append(node)
            case _:
                defined.setdefault(getattr(node, "name", _PROGRAM), []).append(node)
    return defined, _imports(tree.body)


def _imports(nodes: Iterable[ast.AST]) -> dict[str, str]:
    found = (node for node in nodes if isinstance(node, ast.ImportFrom))
    return {alias.asname or alias.name: f"{node.module}.{alias.name}" for node in found for alias in node.names}


@cache
def _resolve(dotted: str) -> set[str]:
    """The definitions that a dotted name stands for; none for a module, a local variable or a library."""
    module = dotted
    rest = list[str]()
    while module and module not in _FILES:
        module, _, last = module.rpartition(".")
        rest.insert(0, last)
    if not module or not rest:
        return set()
    defined, imported = _module(module)
    own = _PROGRAM if rest[0] == "__name__" else rest[0]
    if own in defined:
        return {f"{module}.{own}"}
    return _resolve(".".join((imported[own], *rest[1:]))) if own in imported else set()


@cache
def _contents(name: str) -> tuple[list[str], set[str]]:
    """The strings in a definition, and the definitions that it uses. Docstrings and annotations do not count."""
    module, _, own = name.rpartition(".")
    strings = list[str]()
    used = set[str]()
    waiting = list(_module(module)[0][own])
    local: dict[str, str] = {}
    names: set[tuple[str, str]] = set()
    while waiting:
        match node := waiting.pop():
            case ast.Expr(value=ast.Constant()):
                continue
            case ast.JoinedStr(values=parts):
                strings.append("".join(str(part.value) if isinstance(part, ast.Constant) else "X" for part in parts))
                waiting += [part for part in parts if not isinstance(part, ast.Constant)]
                continue
            case ast.Constant(value=str(text)) if "." in text and text in _FILES and module != "swarm.moved":
                used |= _resolve(f"{text}.{_PROGRAM}") | _resolve(f"{text}.__main__.{_PROGRAM}")
            case ast.Constant(value=str(text)):
                strings.append(text)
            case ast.Name(id=word):
                names.add((word, ""))
            case ast.Attribute(value=ast.Name(id=word), attr=attribute):
                names.add((word, f".{attribute}"))
            case ast.ImportFrom():
                local |= _imports([node])
            case ast.arg(arg=word) if isinstance(_module(module)[0][own][0], ast.FunctionDef):
                local.setdefault(word, "")
        types = (getattr(node, "annotation", None), getattr(node, "returns", None))
        waiting += [child for child in ast.iter_child_nodes(node) if child not in types]
    return strings, used.union(*(_resolve(local.get(word, f"{module}.{word}") + rest) for word, rest in names))

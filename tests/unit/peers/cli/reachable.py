"""Finds the strings that a function may print, by following names through the source without importing it.

A *definition* is a function, class or constant at the top of a module, known by its dotted name. A name that one
definition uses leads to the whole of another. A string that names a module leads to that module's top-level code,
because such strings start child processes.
"""

import ast
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

from tests.paths import ROOT

_TOP_LEVEL_CODE = "<program>"
"""Stands for a module's statements that define nothing, such as its call of `main`."""
_LOCAL_VARIABLE = ""


class _Module(NamedTuple):
    definitions: dict[str, list[ast.AST]]
    imports: dict[str, str]
    """The dotted name behind each imported name."""


class _Contents(NamedTuple):
    strings: list[str]
    used_definitions: set[str]


def _find_source_files() -> dict[str, Path]:
    files = {}
    for package in ("swarm", "peers", "bootstrap", "benchmarks"):
        for path in (ROOT / package).rglob("*.py"):
            module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            files[module.removesuffix(".__init__")] = path
    return files


_FILE_BY_MODULE = _find_source_files()


def strings_from(start: str) -> Iterator[tuple[str, str]]:
    """Yield the definition's name and the text of each string that is reachable from the definition `start`."""
    seen = {start}
    waiting = [start]
    while waiting:
        name = waiting.pop()
        contents = _read_definition(name)
        for text in contents.strings:
            yield name, text
        waiting += contents.used_definitions - seen
        seen |= contents.used_definitions


@cache
def _parse_module(name: str) -> _Module:
    tree = ast.parse(_FILE_BY_MODULE[name].read_text(encoding="utf-8"))
    definitions: dict[str, list[ast.AST]] = {}
    for node in tree.body:
        match node:
            case ast.Assign(targets=[ast.Name(id=constant)]) | ast.AnnAssign(target=ast.Name(id=constant)):
                defined_name = constant
            case _:
                defined_name = getattr(node, "name", _TOP_LEVEL_CODE)
        definitions.setdefault(defined_name, []).append(node)
    return _Module(definitions, _find_imports(tree.body))


def _find_imports(nodes: Iterable[ast.AST]) -> dict[str, str]:
    imports = {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            for alias in node.names:
                imports[alias.asname or alias.name] = f"{node.module}.{alias.name}"
    return imports


@cache
def _resolve(dotted_name: str) -> set[str]:
    """Return the one definition that a dotted name stands for, or none for a module, a local variable or a library."""
    # Split the name into the longest part that is a module, and the attributes after it.
    module = dotted_name
    attributes = list[str]()
    while module and module not in _FILE_BY_MODULE:
        module, _, attribute = module.rpartition(".")
        attributes.insert(0, attribute)
    if not module or not attributes:
        return set()

    definitions, imports = _parse_module(module)
    name = _TOP_LEVEL_CODE if attributes[0] == "__name__" else attributes[0]
    if name in definitions:
        return {f"{module}.{name}"}
    if name in imports:
        return _resolve(".".join([imports[name], *attributes[1:]]))
    return set()


@cache
def _read_definition(dotted_name: str) -> _Contents:
    """Return a definition's strings and the definitions that it uses. Docstrings and annotations do not count."""
    module, _, name = dotted_name.rpartition(".")
    statements = _parse_module(module).definitions[name]
    is_function = isinstance(statements[0], ast.FunctionDef)
    strings = list[str]()
    used_definitions = set[str]()
    references = set[str]()  # such as "name" and "name.attribute"
    local_names: dict[str, str] = {}  # parameters and imports within the definition, which hide the module's names

    waiting = list(statements)
    while waiting:
        node = waiting.pop()
        match node:
            case ast.Expr(value=ast.Constant()):  # a docstring
                continue
            case ast.JoinedStr(values=parts):  # an f-string, in which X stands for each expression
                strings.append("".join(str(part.value) if isinstance(part, ast.Constant) else "X" for part in parts))
                waiting += [part for part in parts if not isinstance(part, ast.Constant)]
                continue
            # `swarm.moved` lists many modules without starting them.
            case ast.Constant(value=str(text)) if "." in text and text in _FILE_BY_MODULE and module != "swarm.moved":
                used_definitions |= _resolve(f"{text}.{_TOP_LEVEL_CODE}")
                used_definitions |= _resolve(f"{text}.__main__.{_TOP_LEVEL_CODE}")
            case ast.Constant(value=str(text)):
                strings.append(text)
            case ast.Name(id=identifier):
                references.add(identifier)
            case ast.Attribute(value=ast.Name(id=identifier), attr=attribute):
                references.add(f"{identifier}.{attribute}")
            case ast.ImportFrom():
                local_names |= _find_imports([node])
            case ast.arg(arg=parameter) if is_function:
                local_names.setdefault(parameter, _LOCAL_VARIABLE)
        annotations = (getattr(node, "annotation", None), getattr(node, "returns", None))
        waiting += [child for child in ast.iter_child_nodes(node) if child not in annotations]

    for reference in references:
        identifier, dot, attribute = reference.partition(".")
        origin = local_names.get(identifier, f"{module}.{identifier}")
        used_definitions |= _resolve(origin + dot + attribute)
    return _Contents(strings, used_definitions)

"""Reads docstrings from source files, because Python does not keep those of fields, and turns them into Markdown."""

import ast
import re
import textwrap
from enum import StrEnum
from functools import cache
from inspect import cleandoc
from itertools import pairwise

from tests.paths import ROOT
from tests.reference.markdown import Blocks, bullets, escaped, fenced, grid, paragraph

Definition = ast.ClassDef | ast.FunctionDef


@cache
def parsed(module: str) -> ast.Module:
    return ast.parse((ROOT / f"{module.replace('.', '/')}.py").read_text(encoding="utf-8"))


def definition(module: str, name: str) -> Definition:
    (found,) = (node for node in parsed(module).body if isinstance(node, Definition) and node.name == name)
    return found


def of_assignments(scope: Definition) -> dict[str, str]:
    """The docstrings under the assignments of a class or function, by the assigned name."""
    found = {}
    for pair in pairwise(scope.body):
        match pair:
            case (ast.AnnAssign(target=name) | ast.Assign(targets=[name]), ast.Expr(ast.Constant(str(text)))):
                found[ast.unparse(name).removeprefix("self.")] = escaped(text)
    return found


def of_fields(cls: type) -> dict[str, str]:
    """The docstrings of a class's own and inherited fields."""
    found = {}
    for base in reversed(cls.__mro__):
        if base.__module__.startswith(("swarm.", "peers.")):
            found |= of_assignments(definition(base.__module__, base.__name__))
    return found


def values(enum: type[StrEnum]) -> str:
    meanings = of_fields(enum)
    return grid(("value", "meaning"), ((f"`{member.value}`", meanings.get(member.name, "")) for member in enum))


def prose(docstring: str | None) -> Blocks:
    """Indented paragraphs become code, and sections such as `Args:` become lists."""
    for block in cleandoc(docstring or "").split("\n\n"):
        first, _, rest = block.partition("\n")
        if first in ("Args:", "Raises:", "Returns:"):
            yield first.replace("Args", "Arguments")
            items = re.split(r"\n(?=\S)", textwrap.dedent(rest))
            yield bullets(escaped(re.sub(r"^(\w+):", r"`\1`:", item)) for item in items)
        elif first.startswith(" "):
            yield fenced(textwrap.dedent(block))
        else:
            yield paragraph(escaped(block))

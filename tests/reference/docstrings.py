"""Reads docstrings from source files, because Python does not keep those of fields, and turns them into Markdown."""

import ast
import re
import textwrap
from enum import StrEnum
from functools import cache
from inspect import cleandoc
from itertools import pairwise

from tests.paths import ROOT
from tests.reference.markdown import Blocks, escape, format_bullets, format_code_block, format_paragraph, format_table

Definition = ast.ClassDef | ast.FunctionDef


@cache
def _parse_module(module: str) -> ast.Module:
    path = ROOT / f"{module.replace('.', '/')}.py"
    return ast.parse(path.read_text(encoding="utf-8"))


def find_definition(module: str, name: str) -> Definition:
    """Return the syntax tree of the class or function with this name at the top level of a module."""
    (definition,) = (node for node in _parse_module(module).body if isinstance(node, Definition) and node.name == name)
    return definition


def read_assignment_docstrings(definition: Definition) -> dict[str, str]:
    """Return the docstrings under the assignments of a class or function, by the assigned name."""
    docstrings = {}
    for statement, next_statement in pairwise(definition.body):
        match statement, next_statement:
            case (ast.AnnAssign(target=target) | ast.Assign(targets=[target]), ast.Expr(ast.Constant(str(text)))):
                name = ast.unparse(target).removeprefix("self.")
                docstrings[name] = escape(text)
    return docstrings


def read_field_docstrings(cls: type) -> dict[str, str]:
    """Return the docstrings of a class's own and inherited fields, by name."""
    docstrings = {}
    for base in reversed(cls.__mro__):
        if base.__module__.startswith(("swarm.", "peers.")):
            docstrings |= read_assignment_docstrings(find_definition(base.__module__, base.__name__))
    return docstrings


def format_enum(enum: type[StrEnum]) -> str:
    """Return a table of an enum's values and their docstrings."""
    meanings = read_field_docstrings(enum)
    rows = [(f"`{member.value}`", meanings.get(member.name, "")) for member in enum]
    return format_table(("value", "meaning"), rows)


def format_docstring(docstring: str | None) -> Blocks:
    """Yield a docstring as Markdown. Indented paragraphs become code, and sections such as `Args:` become lists."""
    for block in cleandoc(docstring or "").split("\n\n"):
        first_line, _, other_lines = block.partition("\n")
        if first_line in ("Args:", "Raises:", "Returns:"):
            yield first_line.replace("Args", "Arguments")
            yield _format_section_entries(other_lines)
        elif first_line.startswith(" "):
            yield format_code_block(textwrap.dedent(block))
        else:
            yield format_paragraph(escape(block))


def _format_section_entries(text: str) -> str:
    """Turn entries of the form `name: meaning`, which may continue on indented lines, into a list."""
    bullets = []
    for entry in re.split(r"\n(?=\S)", textwrap.dedent(text)):
        with_name_as_code = re.sub(r"^(\w+):", r"`\1`:", entry)
        bullets.append(escape(with_name_as_code))
    return format_bullets(bullets)

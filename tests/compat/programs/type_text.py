"""Types as short texts: Python expressions whose literals and enumerations are their words; and which of two is wider.

    str | None      'carry' | 'drop'      tuple[int, ...]      dict[str, table]      Callable[[Module], float]

A struct is a `table` where its fields are pinned by themselves, and a class is its bare name: modules may move.
"""

import ast
import enum
import types
import typing
from typing import Any

import msgspec

from swarm.events.base import Event

_WIDER = {"float": {"int"}, "Any": {"*"}, "object": {"*"}}
"""Types that accept the values of other types."""


def text_of(annotation: Any, *, tables: bool = False) -> str:
    """Return a type as text. With `tables`, a struct is written as `table`, and otherwise as its name."""

    def text(inner: Any) -> str:
        return text_of(inner, tables=tables)

    if isinstance(annotation, str):
        return _bare(annotation)
    if isinstance(annotation, typing.ForwardRef):
        return _bare(annotation.__forward_arg__)
    if isinstance(annotation, list):
        return f"[{', '.join(map(text, annotation))}]"
    if annotation is None or annotation is types.NoneType:
        return "None"
    if annotation is ...:
        return "..."
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin in (typing.Union, types.UnionType):
        if all(isinstance(part, type) and issubclass(part, Event) for part in arguments):
            return "Event"  # for any events: each is pinned by itself
        return " | ".join(dict.fromkeys(map(text, arguments)))
    if origin is typing.Literal:
        return " | ".join(map(repr, arguments))
    if origin is typing.Annotated:
        return text(arguments[0])
    if origin is not None:
        return f"{_name(origin)}[{', '.join(map(text, arguments))}]"
    if isinstance(annotation, type) and issubclass(annotation, enum.Enum):
        return " | ".join(repr(member.value) for member in annotation)
    if tables and is_struct(annotation):
        return "table"
    return _name(annotation)


def is_struct(annotation: Any) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, msgspec.Struct)


def accepts(wide: str, narrow: str) -> bool:
    """Whether every value of the second type is one of the first."""
    return all(any(_covers(one, other) for one in _parts(wide)) for other in _parts(narrow))


def can_read(promised: str, now: str) -> bool:
    """Whether readers of the promised type can read the current one. New literals beside old ones count as readable."""
    has_words = any(isinstance(part, ast.Constant) and isinstance(part.value, str) for part in _parts(promised))
    return accepts(f"{promised} | str" if has_words and not accepts(now, "str") else promised, now)


def _covers(wide: ast.expr, narrow: ast.expr) -> bool:
    if ast.dump(wide) == ast.dump(narrow):
        return True
    match wide, narrow:
        case ast.Name(id="str"), ast.Constant(value=str()):
            return True
        case ast.Name(id="int"), ast.Constant(value=int()):
            return True
        case ast.Name(id=name), _ if name in _WIDER:
            return bool({"*", getattr(narrow, "id", "")} & _WIDER[name])
        case ast.Subscript(), ast.Subscript():
            return ast.dump(wide.value) == ast.dump(narrow.value) and _all_cover(
                _elements(wide.slice), _elements(narrow.slice)
            )
        case ast.List(), ast.List():
            return _all_cover(wide.elts, narrow.elts)
        case _:
            return False


def _all_cover(wide: list[ast.expr], narrow: list[ast.expr]) -> bool:
    return len(wide) == len(narrow) and all(
        accepts(ast.unparse(one), ast.unparse(other)) for one, other in zip(wide, narrow, strict=True)
    )


def _elements(inside: ast.expr) -> list[ast.expr]:
    return inside.elts if isinstance(inside, ast.Tuple) else [inside]


def _parts(text: str) -> list[ast.expr]:
    """The members of a union; any other type is its own only part."""
    found: list[ast.expr] = []
    waiting = [ast.parse(text, mode="eval").body]
    while waiting:
        match waiting.pop():
            case ast.BinOp(left=left, op=ast.BitOr(), right=right):
                waiting += [left, right]
            case part:
                found.append(part)
    return found


def _name(annotation: Any) -> str:
    return getattr(annotation, "__name__", None) or str(annotation).rpartition(".")[2]


def _bare(text: str) -> str:
    """An annotation that was written as a string, without its modules."""

    class Bare(ast.NodeTransformer):
        def visit_Attribute(self, node: ast.Attribute) -> ast.Name:
            return ast.Name(node.attr)

    return ast.unparse(Bare().visit(ast.parse(text, mode="eval")))

"""Writes types as short texts, and decides whether one such type accepts the values of another.

    str | None      'carry' | 'drop'      tuple[int, ...]      dict[str, table]      Callable[[Module], float]

Each text is a Python expression. Literal types and enumerations become the union of their values. A class appears
without its module, because modules may move, and a struct whose fields are pinned separately appears as `table`.
"""

import ast
import enum
import types
import typing
from typing import Any

import msgspec

from swarm.events.base import Event

_WIDER = {"float": {"int"}, "Any": {"*"}, "object": {"*"}}
"""The other types whose values a type accepts. "*" stands for all."""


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
    # Of an alias, such as NumPy's NDArray, the meaning counts and not the name.
    if isinstance(annotation, typing.TypeAliasType):
        return text(annotation.__value__)
    if isinstance(origin, typing.TypeAliasType):
        return text(origin.__value__[arguments])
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
    """Return whether every value of the type `narrow` is also a value of the type `wide`."""
    for narrow_member in _union_members(narrow):
        if not any(_covers(wide_member, narrow_member) for wide_member in _union_members(wide)):
            return False
    return True


def can_read(promised: str, now: str) -> bool:
    """Return whether readers of the promised type can read the current one.

    Readers of string literals must expect new ones, so those may be added, but may not be replaced by any `str`.
    """
    has_literals = any(_is_string_literal(member) for member in _union_members(promised))
    if has_literals and not accepts(now, "str"):
        return accepts(f"{promised} | str", now)
    return accepts(promised, now)


def _is_string_literal(member: ast.expr) -> bool:
    return isinstance(member, ast.Constant) and isinstance(member.value, str)


def _covers(wide: ast.expr, narrow: ast.expr) -> bool:
    """Return whether `wide` accepts all values of `narrow`, for two types that are no unions."""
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
    """Return whether two lists of type arguments are equally long, and each of `wide` accepts its counterpart."""
    if len(wide) != len(narrow):
        return False
    pairs = zip(map(ast.unparse, wide), map(ast.unparse, narrow), strict=True)
    return all(accepts(wide_text, narrow_text) for wide_text, narrow_text in pairs)


def _elements(inside: ast.expr) -> list[ast.expr]:
    """Return the type arguments between a pair of square brackets."""
    return inside.elts if isinstance(inside, ast.Tuple) else [inside]


def _union_members(text: str) -> list[ast.expr]:
    """Return the members of a union. Any other type is its own only member."""
    members: list[ast.expr] = []
    pending = [ast.parse(text, mode="eval").body]
    while pending:
        match pending.pop():
            case ast.BinOp(left=left, op=ast.BitOr(), right=right):
                pending += [left, right]
            case member:
                members.append(member)
    return members


def _name(annotation: Any) -> str:
    return getattr(annotation, "__name__", None) or str(annotation).rpartition(".")[2]


def _bare(text: str) -> str:
    """Return an annotation that was written as a string, without the modules of its names."""

    class Bare(ast.NodeTransformer):
        def visit_Attribute(self, node: ast.Attribute) -> ast.Name:
            return ast.Name(node.attr)

    return ast.unparse(Bare().visit(ast.parse(text, mode="eval")))

"""Describes JSON documents by the paths of their fields, each with the kinds of values seen there.

    {"run": {"name": "a"}, "peers": ["b"]}   ->   run: object, run.name: string, peers: array, peers[]: string

Keys that are data themselves, such as peer ids and file names, become `*`. The kind `absent` means that some of the
objects at that place lack the field.
"""

import dataclasses
import enum
import re
import types
import typing
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any

import msgspec

from tests.compat.programs.type_text import is_struct

_FIELD = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,31}")
"""The form of a field's name: peer ids and digests are longer, and file names have a dot."""
_KINDS = {dict: "object", list: "array", str: "string", bool: "boolean", int: "integer", float: "number"}


def json_fields(documents: Iterable[Any]) -> dict[str, str]:
    """Return the fields in the documents of one command, each with all kinds of values seen there."""
    kinds: defaultdict[str, set[str]] = defaultdict(set)
    objects_at_path: Counter[str] = Counter()
    objects_with_field: Counter[str] = Counter()

    def visit(value: Any, path: str) -> None:
        kinds[path].add(_KINDS.get(type(value), "null"))
        if isinstance(value, dict):
            objects_at_path[path] += 1
            objects_with_field.update({_field_path(path, key) for key in value})
            for key, field_value in value.items():
                visit(field_value, _field_path(path, key))
        elif isinstance(value, list):
            for element in value:
                visit(element, f"{path}[]")

    for document in documents:
        visit(document, "")

    for path, count in objects_with_field.items():
        parent_path = path.rpartition(".")[0]
        if count < objects_at_path[parent_path] and not path.endswith(".*"):
            kinds[path].add("absent")
    return {path.removeprefix("."): " | ".join(sorted(kinds[path])) for path in sorted(kinds) if path}


def _field_path(parent_path: str, key: str) -> str:
    return f"{parent_path}.{key}" if _FIELD.fullmatch(key) else f"{parent_path}.*"


def examples(annotation: Any) -> list[Any]:
    """Return example documents of a type, which together have every kind of value that it allows."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin in (typing.Union, types.UnionType):
        return [example for argument in arguments for example in examples(argument)]
    if origin is typing.Literal:
        return list(arguments)
    if origin is dict:
        return [{"*": example} for example in examples(arguments[1])]
    if origin in (tuple, list):
        return [[example for argument in arguments if argument is not ... for example in examples(argument)]]
    if is_struct(annotation) or dataclasses.is_dataclass(annotation):
        return _record_examples(annotation)
    if issubclass(annotation, enum.Enum):
        return [member.value for member in annotation]
    return [None if annotation is types.NoneType else annotation()]


def _record_examples(record_type: Any) -> list[dict[str, Any]]:
    """Return just enough examples of a struct or dataclass that each example of each field occurs in one."""
    hints = typing.get_type_hints(record_type)
    by_field = {name: examples(hint) for name, hint in hints.items() if not name.startswith("__")}
    if is_struct(record_type):  # a field may be written under another name than its attribute's
        by_field = {field.encode_name: by_field[field.name] for field in msgspec.structs.fields(record_type)}

    records = []
    for index in range(max(len(values) for values in by_field.values())):
        record = {name: values[index % len(values)] for name, values in by_field.items()}
        records.append({name: value for name, value in record.items() if value is not msgspec.UNSET})
    return records


def json_fields_of_type(annotation: Any) -> dict[str, str]:
    """Return the fields of the JSON documents that values of this type become."""
    return json_fields(msgspec.to_builtins(example) for example in examples(annotation))

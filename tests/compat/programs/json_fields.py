"""Fields of JSON documents as paths with the kinds of values seen there.

    {"run": {"name": "a"}, "peers": ["b"]}   ->   run: object, run.name: string, peers: array, peers[]: string

Keys that are data themselves, such as peer ids and file names, are `*`. `absent`: not every object there has the field.
"""

import dataclasses
import enum
import re
import types
import typing
from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import cycle, islice
from typing import Any

import msgspec

from tests.compat.programs.type_text import is_struct

_FIELD = re.compile(r"[A-Za-z_][A-Za-z0-9_-]{0,31}")
"""The form of a field's name: peer ids and digests are longer, and file names have a dot."""
_KINDS = {dict: "object", list: "array", str: "string", bool: "boolean", int: "integer", float: "number"}


def json_fields(documents: Iterable[Any]) -> dict[str, str]:
    """The fields in documents of one command, with all kinds of values seen, and `absent` if a document lacks one."""
    kinds: defaultdict[str, set[str]] = defaultdict(set)
    objects: Counter[str] = Counter()
    held: Counter[str] = Counter()

    def look(value: Any, path: str) -> None:
        kinds[path].add(_KINDS.get(type(value), "null"))
        if isinstance(value, dict):
            objects[path] += 1
            below = {f"{path}.{key}" if _FIELD.fullmatch(key) else f"{path}.*" for key in value}
            held.update(below)
            for key, each in value.items():
                look(each, f"{path}.{key}" if _FIELD.fullmatch(key) else f"{path}.*")
        elif isinstance(value, list):
            for each in value:
                look(each, f"{path}[]")

    for document in documents:
        look(document, "")
    for path, times in held.items():
        if times < objects[path.rpartition(".")[0]] and not path.endswith(".*"):
            kinds[path].add("absent")
    return {path.removeprefix("."): " | ".join(sorted(kinds[path])) for path in sorted(kinds) if path}


def examples(annotation: Any) -> list[Any]:
    """Documents of a type that show together every kind of value it may have."""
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
        hints = typing.get_type_hints(annotation)
        fields = {name: examples(hint) for name, hint in hints.items() if not name.startswith("__")}
        if is_struct(annotation):  # a field may be written under another name than its attribute's
            fields = {field.encode_name: fields[field.name] for field in msgspec.structs.fields(annotation)}
        count = max(map(len, fields.values()))
        columns = [islice(cycle(values), count) for values in fields.values()]
        rows = (zip(fields, row, strict=True) for row in zip(*columns, strict=True))
        return [{name: value for name, value in row if value is not msgspec.UNSET} for row in rows]
    if issubclass(annotation, enum.Enum):
        return [annotation(each).value for each in annotation]
    return [None if annotation is types.NoneType else annotation()]


def json_fields_of_type(annotation: Any) -> dict[str, str]:
    """Fields of the document that a value of this type becomes."""
    return json_fields(msgspec.to_builtins(example) for example in examples(annotation))

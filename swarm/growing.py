"""Encodes types that gain fields from release to release, so that older documents stay the same.

 1. A field of the first release is always written. It keeps its name, type and default.
 2. Every later field has a default that means "as before". While a field has its default, it is not written.
 3. A later field is sent only to peers that have said that they read the field's release.

This holds for all types that are signed, hashed, sent or stored. So canonical bytes, run ids and digests of released
documents never change, and a released peer can read every document without newer fields. `releases.json` lists the
fields of each release; `make released` adds those of the next one. A new field needs a default and nothing else: the
functions here apply the rule.
"""

import json
from enum import Enum
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, cast

import msgspec
import rfc8785

from swarm.moved import today

FIRST = "0.1"
"""The first release: its fields are always written."""
THIS = "0.11"
"""The release that this code becomes; the same as in version.py."""

Fields = dict[str, dict[str, Any]]
"""For each field, by its written name: its type, its default if it has one, and the words that it may hold."""
_RELEASES: dict[str, dict[str, Fields]] = {
    release: {today(name): fields for name, fields in types.items()}
    for release, types in json.loads(Path(__file__).with_name("releases.json").read_bytes()).items()
}
RELEASES = tuple(dict.fromkeys((*_RELEASES, THIS)))
"""All releases that this code knows, oldest first."""


def to_builtins(value: object, reader: str = THIS) -> Any:
    """The value as dicts, lists and scalars, for a reader of release `reader`."""
    return msgspec.to_builtins(_thinned(value, reader))


def to_json(value: object) -> bytes:
    """The value as JSON."""
    return msgspec.json.encode(_thinned(value, THIS))


def to_msgpack(value: object, reader: str = THIS) -> bytes:
    """The value as msgpack, for a reader of release `reader`."""
    return _MSGPACK.encode(_thinned(value, reader))


def to_canonical(value: object) -> bytes:
    """Canonical JSON (RFC 8785), for signing and hashing.

    Raises:
        rfc8785.CanonicalizationError: a number or text that JSON cannot hold exactly.
    """
    return rfc8785.dumps(to_builtins(value))


def needed(value: object) -> str:
    """The oldest release that can read all of this value."""
    if isinstance(value, msgspec.Struct):
        if not _may_need(type(value)):
            return FIRST
        return max((_needed_by(value, field) for field in _fields(type(value))), key=_rank, default=FIRST)
    if isinstance(value, tuple | list):
        return max(map(needed, cast(list[object], value)), key=_rank, default=FIRST)
    return FIRST


def is_newer(release: str, than: str) -> bool:
    """Whether one release is newer than another. Raises ValueError for text that is no release, such as "0.2-rc"."""
    return _rank(release) > _rank(than)


@cache
def release_of(kind: type[msgspec.Struct], field: str | None = None) -> str:
    """The first release with this type, or with this field of it."""
    name = _name(kind)
    for release, types in _RELEASES.items():
        if name in types and (field is None or field in types[name]):
            return release
    return THIS


@cache
def _may_need(kind: type[msgspec.Struct]) -> bool:
    """Whether a value of this type can hold anything that the first release cannot read. Cached by type, since charters
    list thousands of members."""
    released = _RELEASES[FIRST]
    return _grows(kind) or any(
        "words" in field for each in _types_in(kind) for field in released.get(_name(each), {}).values()
    )


def _needed_by(value: msgspec.Struct, field: msgspec.structs.FieldInfo) -> str:
    held = getattr(value, field.name)
    release = release_of(type(value), field.encode_name)
    if release != FIRST and _is_default(held, field):
        return FIRST
    return max(release, _release_of_word(type(value), field.encode_name, held), needed(held), key=_rank)


def _release_of_word(kind: type[msgspec.Struct], field: str, held: object) -> str:
    """The first release in which a field may hold this word; the first of all if the field takes any value."""
    name, word = _name(kind), held.value if isinstance(held, Enum) else held
    listed = [(release, types[name][field]) for release, types in _RELEASES.items() if field in types.get(name, {})]
    if not any("words" in known for _, known in listed):
        return FIRST
    return next((release for release, known in listed if word in known.get("words", ())), THIS)


@cache
def _fields(kind: type[msgspec.Struct]) -> tuple[msgspec.structs.FieldInfo, ...]:
    """Cached, since msgspec evaluates a type's annotations at every call."""
    return msgspec.structs.fields(kind)


def _name(kind: type[msgspec.Struct]) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _thinned(value: Any, reader: str) -> Any:
    """The value itself if its type has no later fields; else the fields to write, as a dict."""
    if isinstance(value, msgspec.Struct):
        return _written(value, reader) if _grows(type(value)) else value
    if isinstance(value, tuple | list):
        return [_thinned(each, reader) for each in cast(list[Any], value)]
    if isinstance(value, dict):
        return {key: _thinned(each, reader) for key, each in cast(dict[Any, Any], value).items()}
    return value


def _written(value: msgspec.Struct, reader: str) -> dict[str, Any]:
    config = value.__struct_config__
    found: dict[str, Any] = {} if config.tag is None else {cast(str, config.tag_field): config.tag}
    for field, is_optional in _fields_for(type(value), reader):
        held = getattr(value, field.name)
        if not (is_optional and _is_default(held, field)):
            found[field.encode_name] = held if type(held) in _SCALARS else _thinned(held, reader)
    return found


@lru_cache(1024)  # strangers name their releases
def _fields_for(kind: type[msgspec.Struct], reader: str) -> list[tuple[msgspec.structs.FieldInfo, bool]]:
    """The fields that a release reads, each with whether it is left out while it has its default."""
    since = ((field, release_of(kind, field.encode_name)) for field in _fields(kind))
    known = ((field, release) for field, release in since if release == FIRST or not is_newer(release, reader))
    return [(field, release != FIRST or kind.__struct_config__.omit_defaults) for field, release in known]


def _is_default(held: object, field: msgspec.structs.FieldInfo) -> bool:
    if field.default_factory is not msgspec.NODEFAULT:
        return held == field.default_factory()
    return field.default is not msgspec.NODEFAULT and held == field.default


@cache
def _grows(kind: type[msgspec.Struct]) -> bool:
    """Whether this type, or a type inside it, has a field that the first release does not have."""
    return any(release_of(each, field.encode_name) != FIRST for each in _types_in(kind) for field in _fields(each))


def _types_in(kind: type[msgspec.Struct]) -> set[type[msgspec.Struct]]:
    """A type and all types that its fields may hold, at any depth."""
    found: set[type[msgspec.Struct]] = set()
    waiting: list[object] = [msgspec.inspect.type_info(kind)]
    while waiting:
        match waiting.pop():
            case msgspec.inspect.StructType(cls=cls, fields=fields) if cls not in found:
                found.add(cls)
                waiting += [field.type for field in fields]
            case msgspec.inspect.UnionType(types=types) | msgspec.inspect.TupleType(item_types=types):
                waiting += types
            case msgspec.inspect.VarTupleType(item_type=one) | msgspec.inspect.ListType(item_type=one):
                waiting.append(one)
            case msgspec.inspect.DictType(value_type=one):
                waiting.append(one)
            case _:
                pass
    return found


@cache
def _rank(release: str) -> tuple[int, ...]:
    return tuple(map(int, release.split(".")))


_SCALARS = frozenset((bool, int, float, str, bytes, memoryview, type(None)))
_MSGPACK = msgspec.msgpack.Encoder()

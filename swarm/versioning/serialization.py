"""Serializes types that gain fields from release to release, so that older documents keep their exact bytes.

Three rules apply to every type that is signed, hashed, sent or stored:

 1. A field of the first release is always written. It keeps its name, type and default.
 2. Every later field has a default that means "as before". While a field has its default, it is not written.
 3. A later field is sent only to peers that have announced a release that can read it.

As a result, the canonical bytes, run ids and digests of released documents never change, and an older peer can read
every document that does not use newer fields. `releases.json` lists the fields of each release, and `make released`
adds those of the next one. A new field needs only a default, because the functions here apply the rules.
"""

import json
from enum import Enum
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, cast

import msgspec
import rfc8785

from swarm.moved import current_name

FIRST_RELEASE = "0.1"
"""The first release, whose fields are always written."""
CURRENT_RELEASE = "0.12"
"""The release that this code will become. It must match `RELEASE` in version.py."""

Fields = dict[str, dict[str, Any]]
"""Describes each field of a type, by its serialized name: "type", an optional "default", and for a literal or an enum
its allowed values, under the key "words"."""
_SCALARS = frozenset((bool, int, float, str, bytes, memoryview, type(None)))
_MSGPACK = msgspec.msgpack.Encoder()


def _read_releases() -> dict[str, dict[str, Fields]]:
    """Return the types of each release, by their current dotted names."""
    stored = json.loads(Path(__file__).with_name("releases.json").read_bytes())
    releases: dict[str, dict[str, Fields]] = {}
    for release, types in stored.items():
        releases[release] = {current_name(name): fields for name, fields in types.items()}
    return releases


_RELEASES = _read_releases()
RELEASES = tuple(dict.fromkeys((*_RELEASES, CURRENT_RELEASE)))
"""All releases that this code knows, oldest first."""


def to_builtins(value: object) -> Any:
    """Convert a value to dicts, lists and scalars."""
    return msgspec.to_builtins(_prune(value, CURRENT_RELEASE))


def to_json(value: object) -> bytes:
    """Encode a value as JSON."""
    return msgspec.json.encode(_prune(value, CURRENT_RELEASE))


def to_msgpack(value: object, reader: str = CURRENT_RELEASE) -> bytes:
    """Encode a value as msgpack that a peer of release `reader` understands."""
    return _MSGPACK.encode(_prune(value, reader))


def to_canonical(value: object) -> bytes:
    """Encode a value as canonical JSON (RFC 8785), for signing and hashing.

    Raises:
        rfc8785.CanonicalizationError: The value has a number or a text that JSON cannot represent exactly.
    """
    return rfc8785.dumps(to_builtins(value))


def required_release(value: object) -> str:
    """Return the oldest release that can read all of this value."""
    if isinstance(value, msgspec.Struct):
        if not _may_need_later_release(type(value)):
            return FIRST_RELEASE
        releases = [_release_needed_by_field(value, field) for field in _fields(type(value))]
    elif isinstance(value, tuple | list):
        releases = [required_release(item) for item in cast(list[object], value)]
    else:
        return FIRST_RELEASE
    return max(releases, key=_parse_release, default=FIRST_RELEASE)


def is_newer(release: str, than: str) -> bool:
    """Return whether one release is newer than another.

    Raises:
        ValueError: One of the texts is not a release number, such as "0.2-rc".
    """
    return _parse_release(release) > _parse_release(than)


@cache
def release_of(kind: type[msgspec.Struct], field: str | None = None) -> str:
    """Return the release that introduced a type, or one of its fields."""
    type_name = _name(kind)
    for release, types in _RELEASES.items():
        if type_name in types and (field is None or field in types[type_name]):
            return release
    return CURRENT_RELEASE


@cache
def _may_need_later_release(kind: type[msgspec.Struct]) -> bool:
    """Return whether a value of this type can contain anything that the first release cannot read.

    Deciding this by type saves walking through values, and a charter can list thousands of members.
    """
    if _has_later_fields(kind):
        return True
    # A literal or an enum may have gained values.
    for nested_type in _types_in(kind):
        released_fields = _RELEASES[FIRST_RELEASE].get(_name(nested_type), {})
        if any("words" in description for description in released_fields.values()):
            return True
    return False


def _release_needed_by_field(struct: msgspec.Struct, field: msgspec.structs.FieldInfo) -> str:
    value = getattr(struct, field.name)
    field_release = release_of(type(struct), field.encode_name)
    if field_release != FIRST_RELEASE and _is_default(value, field):
        return FIRST_RELEASE  # the field is not written
    literal_release = _release_of_literal(type(struct), field.encode_name, value)
    return max(field_release, literal_release, required_release(value), key=_parse_release)


def _release_of_literal(kind: type[msgspec.Struct], field: str, value: object) -> str:
    """Return the first release in which a literal or enum field allows this value. Other fields allow any value."""
    type_name = _name(kind)
    literal = value.value if isinstance(value, Enum) else value
    is_restricted = False
    for release, types in _RELEASES.items():
        description = types.get(type_name, {}).get(field, {})
        if "words" in description:
            is_restricted = True
            if literal in description["words"]:
                return release
    return CURRENT_RELEASE if is_restricted else FIRST_RELEASE


@cache
def _fields(kind: type[msgspec.Struct]) -> tuple[msgspec.structs.FieldInfo, ...]:
    """Return a type's fields. They are cached, since msgspec evaluates the annotations at every call."""
    return msgspec.structs.fields(kind)


def _name(kind: type[msgspec.Struct]) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _prune(value: Any, reader: str) -> Any:
    """Return a value without the fields that must not be written. Structs that may have such fields become dicts."""
    if isinstance(value, msgspec.Struct):
        if _has_later_fields(type(value)):
            return _struct_to_dict(value, reader)
        return value
    if isinstance(value, tuple | list):
        return [_prune(item, reader) for item in cast(list[Any], value)]
    if isinstance(value, dict):
        return {key: _prune(item, reader) for key, item in cast(dict[Any, Any], value).items()}
    return value


def _struct_to_dict(struct: msgspec.Struct, reader: str) -> dict[str, Any]:
    written: dict[str, Any] = {}
    config = struct.__struct_config__
    if config.tag is not None:
        written[cast(str, config.tag_field)] = config.tag

    for field, omits_default in _readable_fields(type(struct), reader):
        value = getattr(struct, field.name)
        if omits_default and _is_default(value, field):
            continue
        # Most fields are scalars, and skipping the call for them is faster.
        written[field.encode_name] = value if type(value) in _SCALARS else _prune(value, reader)
    return written


@lru_cache(1024)  # bounded, because `reader` comes from strangers
def _readable_fields(kind: type[msgspec.Struct], reader: str) -> list[tuple[msgspec.structs.FieldInfo, bool]]:
    """Return the fields that a release can read, each with whether it is omitted while it has its default."""
    readable: list[tuple[msgspec.structs.FieldInfo, bool]] = []
    for field in _fields(kind):
        release = release_of(kind, field.encode_name)
        if release == FIRST_RELEASE:
            readable.append((field, kind.__struct_config__.omit_defaults))
        elif not is_newer(release, reader):
            readable.append((field, True))
    return readable


def _is_default(value: object, field: msgspec.structs.FieldInfo) -> bool:
    if field.default_factory is not msgspec.NODEFAULT:
        return value == field.default_factory()
    return field.default is not msgspec.NODEFAULT and value == field.default


@cache
def _has_later_fields(kind: type[msgspec.Struct]) -> bool:
    """Return whether this type, or a type inside it, has a field that the first release does not have."""
    for nested_type in _types_in(kind):
        if any(release_of(nested_type, field.encode_name) != FIRST_RELEASE for field in _fields(nested_type)):
            return True
    return False


def _types_in(kind: type[msgspec.Struct]) -> set[type[msgspec.Struct]]:
    """Return a struct type and all struct types that its fields may contain, at any depth."""
    structs: set[type[msgspec.Struct]] = set()
    pending: list[object] = [msgspec.inspect.type_info(kind)]
    while pending:
        match pending.pop():
            case msgspec.inspect.StructType(cls=cls, fields=fields) if cls not in structs:
                structs.add(cls)
                pending += [field.type for field in fields]
            case msgspec.inspect.UnionType(types=types) | msgspec.inspect.TupleType(item_types=types):
                pending += types
            case msgspec.inspect.VarTupleType(item_type=item_type) | msgspec.inspect.ListType(item_type=item_type):
                pending.append(item_type)
            case msgspec.inspect.DictType(value_type=value_type):
                pending.append(value_type)
            case _:
                pass
    return structs


@cache
def _parse_release(release: str) -> tuple[int, ...]:
    return tuple(map(int, release.split(".")))

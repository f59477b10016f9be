"""Lists all types that are signed, hashed, sent or stored, with their fields in the current code."""

import importlib
import json
import pkgutil
from typing import Any

import msgspec

from swarm.versioning import serialization

PACKAGES = (
    "swarm.charter",
    "swarm.net",
    "swarm.sovereignty",
    "swarm.chain",
    "swarm.storage",
    "swarm.sync",
    "swarm.round.votes.acceptor",
    "swarm.node.discovery.address_book",
    "swarm.node.training.spending",
    "peers.tools.build.manifest",
    "peers.tools.build.scores",
    "peers.tools.build.settings",
    "peers.data.fingerprint",
    "peers.tools.exit.manifest",
    "peers.tools.lineage",
    "peers.provenance",
    "peers.privacy.account",
    "peers.data.shards.manifest",
)

Field = dict[str, Any]
"""A field's `type`, its `default` if it has one, and under `words` the literal values that it may hold, if listed."""


def catalogue() -> dict[str, dict[str, Field]]:
    """Return the fields of every type, by the type's full name and the field's encoded name."""
    return {name: fields_of(struct) for name, struct in sorted(types().items())}


def types() -> dict[str, type[msgspec.Struct]]:
    """Return every struct that is defined in `PACKAGES`, by its full name."""
    structs: dict[str, type[msgspec.Struct]] = {}
    for package_name in PACKAGES:
        package = importlib.import_module(package_name)
        submodules = pkgutil.walk_packages(getattr(package, "__path__", ()), f"{package_name}.")
        modules = [package, *(importlib.import_module(submodule.name) for submodule in submodules)]
        for module in modules:
            for value in vars(module).values():
                is_struct = isinstance(value, type) and issubclass(value, msgspec.Struct)
                if is_struct and value.__module__ == module.__name__:
                    structs[f"{value.__module__}.{value.__qualname__}"] = value
    return structs


def fields_of(struct: type[msgspec.Struct]) -> dict[str, Field]:
    """Describe the fields of one struct, by their encoded names."""
    info = msgspec.inspect.type_info(struct)
    assert isinstance(info, msgspec.inspect.StructType)
    return {field.encode_name: _describe_field(field) for field in info.fields}


def _describe_field(field: msgspec.inspect.Field) -> Field:
    description: Field = {"type": _format_type(field.type)}
    if field.default_factory is not msgspec.NODEFAULT:
        description["default"] = _as_json(field.default_factory())
    elif field.default is not msgspec.NODEFAULT:
        description["default"] = _as_json(field.default)

    if isinstance(field.type, msgspec.inspect.LiteralType):
        description["words"] = list(field.type.values)
    elif isinstance(field.type, msgspec.inspect.EnumType):
        description["words"] = [member.value for member in field.type.cls]
    return description


def _as_json(value: object) -> Any:
    return json.loads(serialization.to_json(value))


def _format_type(kind: msgspec.inspect.Type) -> str:
    """Return a type as releases.json spells it, such as "int | none" or "tuple[str, ...]"."""
    match kind:
        case msgspec.inspect.StructType(cls=cls):
            return cls.__qualname__
        case msgspec.inspect.UnionType(types=members):
            return " | ".join(sorted(map(_format_type, members)))
        case msgspec.inspect.TupleType(item_types=items):
            return f"tuple[{', '.join(map(_format_type, items))}]"
        case msgspec.inspect.VarTupleType(item_type=item):
            return f"tuple[{_format_type(item)}, ...]"
        case msgspec.inspect.DictType(key_type=key, value_type=value):
            return f"dict[{_format_type(key)}, {_format_type(value)}]"
        case msgspec.inspect.LiteralType() | msgspec.inspect.EnumType():
            return "words"
        case _:
            return type(kind).__name__.removesuffix("Type").lower()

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
    "swarm.round.acceptor",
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
    """Fields by type, under their encoded names."""
    return {name: fields_of(kind) for name, kind in sorted(types().items())}


def types() -> dict[str, type[msgspec.Struct]]:
    """The types by module and name."""
    found: dict[str, type[msgspec.Struct]] = {}
    for package in PACKAGES:
        module = importlib.import_module(package)
        inside = pkgutil.walk_packages(getattr(module, "__path__", ()), f"{package}.")
        for each in (module, *(importlib.import_module(one.name) for one in inside)):
            for kind in vars(each).values():
                if isinstance(kind, type) and issubclass(kind, msgspec.Struct) and kind.__module__ == each.__name__:
                    found[f"{kind.__module__}.{kind.__qualname__}"] = kind
    return found


def fields_of(kind: type[msgspec.Struct]) -> dict[str, Field]:
    """One type's fields."""
    info = msgspec.inspect.type_info(kind)
    assert isinstance(info, msgspec.inspect.StructType)
    return {field.encode_name: _described(field) for field in info.fields}


def _described(field: msgspec.inspect.Field) -> Field:
    described: Field = {"type": _told(field.type)}
    if field.default_factory is not msgspec.NODEFAULT:
        described["default"] = _as_json(field.default_factory())
    elif field.default is not msgspec.NODEFAULT:
        described["default"] = _as_json(field.default)
    match field.type:
        case msgspec.inspect.LiteralType(values=values):
            described["words"] = list(values)
        case msgspec.inspect.EnumType(cls=cls):
            described["words"] = [each.value for each in cls]
        case _:
            pass
    return described


def _as_json(value: object) -> Any:
    return json.loads(serialization.to_json(value))


def _told(kind: msgspec.inspect.Type) -> str:
    match kind:
        case msgspec.inspect.StructType(cls=cls):
            return cls.__qualname__
        case msgspec.inspect.UnionType(types=types):
            return " | ".join(sorted(map(_told, types)))
        case msgspec.inspect.TupleType(item_types=types):
            return f"tuple[{', '.join(map(_told, types))}]"
        case msgspec.inspect.VarTupleType(item_type=one):
            return f"tuple[{_told(one)}, ...]"
        case msgspec.inspect.DictType(key_type=key, value_type=one):
            return f"dict[{_told(key)}, {_told(one)}]"
        case msgspec.inspect.LiteralType() | msgspec.inspect.EnumType():
            return "words"
        case _:
            return type(kind).__name__.removesuffix("Type").lower()

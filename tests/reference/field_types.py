"""Describes the type of a msgspec field to someone who writes TOML or reads JSON."""

import json

from msgspec import inspect as types

_SIMPLE = {
    types.IntType: "integer",
    types.FloatType: "number",
    types.StrType: "string",
    types.BoolType: "boolean",
    types.BytesType: "base64 string",
    types.NoneType: "null",
}


def literal(value: object) -> str:
    return f"`{json.dumps(value)}`"


def described(kind: types.Type) -> str:
    match kind:
        case types.LiteralType():
            return ", ".join(map(literal, sorted(kind.values)))
        case types.EnumType():
            return ", ".join(literal(member.value) for member in kind.cls)
        case types.UnionType():
            return " or ".join(sorted(map(described, kind.types), key=lambda name: (name == "null", name)))
        case types.CollectionType():
            return f"list of {described(kind.item_type)}"
        case types.TupleType():
            return f"({', '.join(map(described, kind.item_types))})"
        case types.DictType():
            return f"map from {described(kind.key_type)} to {described(kind.value_type)}"
        case types.StructType():
            return f"object with {', '.join(f'`{field.encode_name}`' for field in kind.fields)}"
    return _SIMPLE[type(kind)]

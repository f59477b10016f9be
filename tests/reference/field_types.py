"""Describes the type of a msgspec field to someone who writes TOML or reads JSON."""

import json

from msgspec import inspect as types

_SIMPLE_TYPE_NAMES = {
    types.IntType: "integer",
    types.FloatType: "number",
    types.StrType: "string",
    types.BoolType: "boolean",
    types.BytesType: "base64 string",
    types.NoneType: "null",
}


def format_literal(value: object) -> str:
    """Return a value as JSON, in backticks."""
    return f"`{json.dumps(value)}`"


def describe_type(field_type: types.Type) -> str:
    """Return a phrase such as "list of string or null"."""
    match field_type:
        case types.LiteralType():
            return ", ".join(format_literal(value) for value in sorted(field_type.values))
        case types.EnumType():
            return ", ".join(format_literal(member.value) for member in field_type.cls)
        case types.UnionType():
            names = [describe_type(alternative) for alternative in field_type.types]
            names.sort(key=lambda name: (name == "null", name))  # alphabetically, but with null last
            return " or ".join(names)
        case types.CollectionType():
            return f"list of {describe_type(field_type.item_type)}"
        case types.TupleType():
            items = ", ".join(describe_type(item_type) for item_type in field_type.item_types)
            return f"({items})"
        case types.DictType():
            return f"map from {describe_type(field_type.key_type)} to {describe_type(field_type.value_type)}"
        case types.StructType():
            keys = ", ".join(f"`{field.encode_name}`" for field in field_type.fields)
            return f"object with {keys}"
    return _SIMPLE_TYPE_NAMES[type(field_type)]

"""Describes the fields of events, policy files and build recipes.

Each field is named by its path, such as `dataset[].label` or `dp.epsilon`, so that no class has to keep its name.
"""

import math
import typing
from typing import Any

import msgspec

from peers.tools.build import recipe
from swarm import events
from swarm.sandbox.levels import LEVELS
from swarm.sovereignty import policy
from tests.compat.programs.type_text import is_struct, text_of

_ALLOWED_STRINGS = {"policy.toml": {"isolation": LEVELS}}
"""String fields with a few allowed values, which are enforced by a check and not by their type."""


def events_of_a_run() -> dict[str, dict[str, Any]]:
    """Describe every event by its name in logs, and under "Stamped" the line of a log that holds an event."""
    event_types = sorted(typing.get_args(events.AnyEvent), key=lambda event_type: event_type.__name__)
    fields_by_event = {str(event_type.__struct_config__.tag): fields_of(event_type) for event_type in event_types}
    (tag_field,) = {event_type.__struct_config__.tag_field for event_type in event_types}
    line_fields = fields_of(events.Stamped) | {f"event.{tag_field}": {"type": "str"}}
    return {"Stamped": line_fields} | fields_by_event


def files_of_a_member() -> dict[str, dict[str, Any]]:
    """Describe the files that a member writes by hand."""
    fields_by_file = {"policy.toml": fields_of(policy._PolicyFile), "recipe.toml": fields_of(recipe._RecipeFile)}
    for file, fields in _ALLOWED_STRINGS.items():
        for name, values in fields.items():
            fields_by_file[file][name]["type"] = " | ".join(map(repr, values))
    return fields_by_file


def fields_of(struct: type[msgspec.Struct], prefix: str = "") -> dict[str, Any]:
    """Describe a struct's fields, including nested ones, by their paths. A field without a default is required."""
    descriptions: dict[str, Any] = {}
    for field in msgspec.structs.fields(struct):
        path = prefix + field.encode_name
        descriptions[path] = {"type": text_of(field.type, tables=True)}
        if field.default_factory is not msgspec.NODEFAULT:
            descriptions[path]["default"] = default_as_json(field.default_factory())
        elif field.default is not msgspec.NODEFAULT:
            descriptions[path]["default"] = default_as_json(field.default)
        descriptions |= _nested_fields(field.type, path)
    return descriptions


def default_as_json(default: Any) -> Any:
    """Return a default value as JSON. A struct keeps only the fields that differ from its own defaults."""
    if is_struct(type(default)):
        changed = {}
        for field in msgspec.structs.fields(default):
            value = getattr(default, field.name)
            if value != field.default:
                changed[field.name] = default_as_json(value)
        return changed
    if isinstance(default, float) and not math.isfinite(default):
        return str(default)
    return msgspec.to_builtins(default, enc_hook=str)


def _nested_fields(annotation: Any, path: str) -> dict[str, Any]:
    """Describe the fields of the structs that a type holds, except events, which have entries of their own."""
    if is_struct(annotation):
        return {} if issubclass(annotation, events.Event) else fields_of(annotation, f"{path}.")

    origin = typing.get_origin(annotation)
    if origin in (tuple, list):
        path += "[]"
    elif origin is dict:
        path += ".*"
    descriptions: dict[str, Any] = {}
    for argument in typing.get_args(annotation):
        descriptions |= _nested_fields(argument, path)
    return descriptions

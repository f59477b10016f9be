"""Fields of structs: events as logs hold them, policy files and recipes.

Each is named by its path, so that no class has to keep its name: `dataset[].label`, `dp.epsilon`.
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

_WORDS = {"policy.toml": {"isolation": LEVELS}}
"""String fields with a few allowed values, which are enforced by a check and not by their type."""


def events_of_a_run() -> dict[str, dict[str, Any]]:
    """Events by their names in logs. `Stamped` is a line of a log, and its `event.event` holds that name."""
    kinds = typing.get_args(events.AnyEvent)
    found = {str(kind.__struct_config__.tag): fields_of(kind) for kind in sorted(kinds, key=lambda kind: kind.__name__)}
    (tag_field,) = {kind.__struct_config__.tag_field for kind in kinds}
    return {"Stamped": fields_of(events.Stamped) | {f"event.{tag_field}": {"type": "str"}}} | found


def files_of_a_member() -> dict[str, dict[str, Any]]:
    found = {"policy.toml": fields_of(policy._PolicyFile), "recipe.toml": fields_of(recipe._RecipeFile)}
    for file, fields in _WORDS.items():
        for name, values in fields.items():
            found[file][name]["type"] = " | ".join(map(repr, values))
    return found


def fields_of(struct: type[msgspec.Struct], prefix: str = "") -> dict[str, Any]:
    """Fields with their types and defaults. A field without a default is required."""
    found: dict[str, Any] = {}
    for field in msgspec.structs.fields(struct):
        path = prefix + field.encode_name
        found[path] = {"type": text_of(field.type, tables=True)}
        if field.default_factory is not msgspec.NODEFAULT:
            found[path]["default"] = default_as_json(field.default_factory())
        elif field.default is not msgspec.NODEFAULT:
            found[path]["default"] = default_as_json(field.default)
        found |= _inside(field.type, path)
    return found


def default_as_json(default: Any) -> Any:
    """A default as JSON; a struct has only the fields that differ from its own defaults."""
    if is_struct(type(default)):
        own = {field.name: field for field in msgspec.structs.fields(default)}
        values = {name: getattr(default, name) for name in own}
        return {name: default_as_json(value) for name, value in values.items() if value != own[name].default}
    if isinstance(default, float) and not math.isfinite(default):
        return str(default)
    return msgspec.to_builtins(default, enc_hook=str)


def _inside(annotation: Any, path: str) -> dict[str, Any]:
    """Fields of the structs that a type holds, events excepted: they have entries of their own."""
    if is_struct(annotation):
        return {} if issubclass(annotation, events.Event) else fields_of(annotation, f"{path}.")
    origin = typing.get_origin(annotation)
    below = "[]" if origin in (tuple, list) else ".*" if origin is dict else ""
    found: dict[str, Any] = {}
    for argument in typing.get_args(annotation):
        found |= _inside(argument, path + below)
    return found

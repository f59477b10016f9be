"""The command line: every command with its arguments and options, hidden ones too, as typer understands them."""

from collections.abc import Iterator
from typing import Any

from typer.main import get_command

from peers.cli.app import app
from tests.compat.programs.fields import default_as_json
from tests.compat.programs.type_text import text_of


def commands() -> dict[str, Any]:
    """Describe every command, keyed by its name without `tapestry`."""
    return {argv: _described(command) for argv, command in sorted(_leaves(get_command(app), ()))}


def _leaves(command: Any, words: tuple[str, ...]) -> Iterator[tuple[str, Any]]:
    below = getattr(command, "commands", None)
    if below is None or command.invoke_without_command:
        yield " ".join(words), command
    for name, each in (below or {}).items():
        yield from _leaves(each, (*words, name))


def _described(command: Any) -> dict[str, Any]:
    """Arguments in their order; options by their first spelling."""
    arguments = [_slot(each) | {"name": each.name} for each in command.params if not each.opts[0].startswith("-")]
    options = {each.opts[0]: _slot(each) | _spellings(each) for each in command.params if each.opts[0].startswith("-")}
    return {"arguments": arguments, "options": dict(sorted(options.items()))}


def _slot(parameter: Any) -> dict[str, Any]:
    """Describe a parameter: its type, its default unless it is required, and any further constraints."""
    is_flag = getattr(parameter, "is_flag", False)
    annotation = parameter.type_descriptor.annotation
    if parameter.multiple or parameter.nargs != 1:
        (annotation, *_) = annotation.__args__
    slot: dict[str, Any] = {"type": "flag" if is_flag else text_of(annotation)}
    if not parameter.required:
        slot["default"] = default_as_json(parameter.default)
    if parameter.multiple or parameter.nargs != 1:
        slot["repeats"] = True
    if parameter.envvar:
        slot["variables"] = [parameter.envvar] if isinstance(parameter.envvar, str) else list(parameter.envvar)
    return slot | {limit: value for limit in ("min", "max") if (value := getattr(parameter, limit, None)) is not None}


def _spellings(option: Any) -> dict[str, Any]:
    found = {"also": option.opts[1:], "off": list(option.secondary_opts), "hidden": option.hidden}
    return {name: value for name, value in found.items() if value}

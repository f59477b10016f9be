"""Describes the command line: every command with its arguments and options, including hidden ones."""

from collections.abc import Iterator
from typing import Any

from typer.main import get_command

from peers.cli.app import app
from tests.compat.programs.fields import default_as_json
from tests.compat.programs.type_text import text_of


def commands() -> dict[str, Any]:
    """Describe every command, keyed by its name without `tapestry`."""
    return {name: _describe_command(command) for name, command in sorted(_runnable_commands(get_command(app), ()))}


def _runnable_commands(command: Any, path: tuple[str, ...]) -> Iterator[tuple[str, Any]]:
    """Yield the name and the object of this command and of each below it, except groups that do nothing themselves."""
    subcommands = getattr(command, "commands", None)
    if subcommands is None or command.invoke_without_command:
        yield " ".join(path), command
    for name, subcommand in (subcommands or {}).items():
        yield from _runnable_commands(subcommand, (*path, name))


def _describe_command(command: Any) -> dict[str, Any]:
    """Describe a command's arguments in their order, and its options by their first spelling."""
    arguments = []
    options = {}
    for parameter in command.params:
        first_spelling = parameter.opts[0]
        if first_spelling.startswith("-"):
            options[first_spelling] = _describe_parameter(parameter) | _other_spellings(parameter)
        else:
            arguments.append(_describe_parameter(parameter) | {"name": parameter.name})
    return {"arguments": arguments, "options": dict(sorted(options.items()))}


def _describe_parameter(parameter: Any) -> dict[str, Any]:
    """Describe a parameter: its type, its default unless it is required, and any further constraints."""
    is_flag = getattr(parameter, "is_flag", False)
    takes_several = parameter.multiple or parameter.nargs != 1
    annotation = parameter.type_descriptor.annotation
    if takes_several:
        annotation = annotation.__args__[0]

    description: dict[str, Any] = {"type": "flag" if is_flag else text_of(annotation)}
    if not parameter.required:
        description["default"] = default_as_json(parameter.default)
    if takes_several:
        description["repeats"] = True
    if parameter.envvar:
        description["variables"] = [parameter.envvar] if isinstance(parameter.envvar, str) else list(parameter.envvar)
    for limit in ("min", "max"):
        value = getattr(parameter, limit, None)
        if value is not None:
            description[limit] = value
    return description


def _other_spellings(option: Any) -> dict[str, Any]:
    """Return an option's further names ("also"), its negations ("off") and whether it is hidden, where it has those."""
    properties = {"also": option.opts[1:], "off": list(option.secondary_opts), "hidden": option.hidden}
    return {name: value for name, value in properties.items() if value}

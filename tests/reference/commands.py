"""Generates the page on commands from Typer's objects, since the text of `--help` depends on the terminal."""

from collections.abc import Iterator
from typing import Any

import typer
from typer.core import TyperArgument, TyperGroup

from peers.cli.app import COMMAND_GROUPS, MAIN_COMMANDS, app
from peers.cli.output import FAILED, WRONG_USAGE
from tests.reference.docstrings import format_docstring
from tests.reference.markdown import Blocks, escape, format_bullets, format_code_block, format_table

_INTRODUCTION = """\
`tapestry COMMAND --help` shows the same descriptions in your terminal. `tapestry --version` prints the version, and
`tapestry --install-completion` sets up tab completion for your shell."""
_OUTPUT = """\
A command that fails ends with `tapestry: CAUSE` on standard error. With `--json`, standard output carries only JSON,
and messages for people go to standard error."""
_EXIT_CODES = (
    (0, "The command succeeded."),
    (FAILED, "The command failed, a check found a problem, or Ctrl+C interrupted unfinished work."),
    (WRONG_USAGE, "The command line is wrong, or names a path that does not exist."),
)
_PLACEHOLDER_BY_TYPE = {"str": "TEXT", "int": "N", "float": "X", "Path": "PATH"}
_ANY_NUMBER_OF_VALUES = -1
"""The `nargs` of an argument that takes a list."""


def _format_name(parameter: Any) -> str:
    """Return a parameter as it appears on a command line, such as `INVITE`, `--json` or `--state PATH`."""
    if isinstance(parameter, TyperArgument):
        placeholder = parameter.metavar or parameter.name.upper()
        return placeholder.strip("[].")

    spellings = ", ".join((*parameter.opts, *parameter.secondary_opts))
    if parameter.is_flag:
        return spellings

    type_name = parameter.bare_type().removeprefix("list[").removesuffix("]").removeprefix("pathlib.")
    placeholder = parameter.metavar or _PLACEHOLDER_BY_TYPE.get(type_name, "VALUE")
    return f"{spellings} {placeholder}"


def _format_number(value: float) -> str:
    return f"{value:,}".removesuffix(".0")


def _describe_allowed_values(parameter: Any) -> Iterator[str]:
    """Yield a sentence on a parameter's choices and one on its range, if it has them."""
    if parameter.type_descriptor.is_choice:
        choices = ", ".join(f"`{choice}`" for choice in parameter.type_descriptor.choices)
        yield f"One of {choices}."

    if parameter.min is not None and parameter.max is not None:
        yield f"From {_format_number(parameter.min)} to {_format_number(parameter.max)}."
    elif parameter.min is not None:
        yield f"At least {_format_number(parameter.min)}."
    elif parameter.max is not None:
        yield f"At most {_format_number(parameter.max)}."


def _describe_parameter(parameter: Any) -> str:
    """Return a parameter's help text, followed by its allowed values and its default."""
    help_text = escape(parameter.help or "")
    sentences = [help_text, *_describe_allowed_values(parameter)]
    if parameter.multiple and "repeat" not in help_text.lower():
        sentences.append("Repeatable.")
    if parameter.envvar:
        sentences.append(f"Also read from `{parameter.envvar}`.")

    default = parameter.default
    if parameter.secondary_opts and default is not None:
        # For a pair such as `--color/--no-color`, name the flag that applies.
        default = parameter.opts[0] if default else parameter.secondary_opts[0]
    has_default = default is not False and default not in (None, "")
    if parameter.required:
        sentences.append("**Required.**")
    elif parameter.show_default and has_default:
        sentences.append(f"Default: `{default}`.")
    return " ".join(sentences).strip()


def _format_usage(full_name: str, parameters: list[Any]) -> str:
    """Return a command's usage line, which spells out its arguments and its required options."""
    parts = [full_name]
    for parameter in parameters:
        name = _format_name(parameter)
        if parameter.nargs == _ANY_NUMBER_OF_VALUES:
            name += "..."
        if parameter.required:
            parts.append(name)
        elif isinstance(parameter, TyperArgument):
            parts.append(f"[{name}]")
    parts.append("[OPTIONS]")
    return " ".join(parts)


def _choose_panel(parameter: Any) -> str:
    """Return the title under which `--help` lists a parameter."""
    if isinstance(parameter, TyperArgument):
        return "Arguments"
    return parameter.rich_help_panel or "Options"


def _document_parameters(full_name: str, command: Any) -> Blocks:
    """Yield the usage line, and a table for each panel that `--help` shows."""
    parameters = [parameter for parameter in command.params if not parameter.hidden]
    yield format_code_block(_format_usage(full_name, parameters))

    rows_by_panel: dict[str, list[tuple[str, str]]] = {"Arguments": []}  # The arguments always come first.
    for parameter in parameters:
        row = (f"`{_format_name(parameter)}`", _describe_parameter(parameter))
        rows_by_panel.setdefault(_choose_panel(parameter), []).append(row)
    for panel, rows in rows_by_panel.items():
        yield format_table((panel, "Meaning"), rows)


def _document_command(full_name: str, command: Any) -> Blocks:
    """Yield the section of a command such as `tapestry run`, and those of its subcommands."""
    heading_level = len(full_name.split())
    yield f"{'#' * heading_level} `{full_name}`"
    yield from format_docstring(command.help)

    is_group = isinstance(command, TyperGroup)
    if not is_group or command.invoke_without_command:
        yield from _document_parameters(full_name, command)
    if is_group:
        for name, subcommand in command.commands.items():
            if not subcommand.hidden:
                yield from _document_command(f"{full_name} {name}", subcommand)


def _link_to_command(name: str) -> str:
    return f"[`{name}`](#tapestry-{name.replace(' ', '-')})"


def generate_page() -> Blocks:
    yield "# Commands"
    yield "Most people need only these ten commands."
    rows = [(_link_to_command(name), purpose) for name, purpose in MAIN_COMMANDS.items()]
    yield format_table(("Command", "Use it to"), rows)

    yield _INTRODUCTION
    groups = []
    for group, names in COMMAND_GROUPS.items():
        links = ", ".join(_link_to_command(name) for name in names)
        groups.append(f"{group}: {links}")
    yield format_bullets(groups)

    yield "## Exit codes"
    yield _OUTPUT
    yield format_table(("Code", "Meaning"), _EXIT_CODES)

    commands = typer.main.get_group(app).commands
    for name in sorted(commands):
        if not commands[name].hidden:
            yield from _document_command(f"tapestry {name}", commands[name])

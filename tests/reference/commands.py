"""Generates the page on commands from Typer's objects, since the text of `--help` depends on the terminal."""

from typing import Any

import typer
from typer.core import TyperArgument, TyperGroup

from peers.cli.app import COMMAND_GROUPS, MAIN_COMMANDS, app
from peers.cli.output import FAILED, WRONG_USAGE
from tests.reference.docstrings import prose
from tests.reference.markdown import Blocks, bullets, escaped, fenced, grid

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
_PLACEHOLDERS = {"str": "TEXT", "int": "N", "float": "X", "Path": "PATH"}


def _name(parameter: Any) -> str:
    if isinstance(parameter, TyperArgument):
        return (parameter.metavar or parameter.name.upper()).strip("[].")
    names = ", ".join((*parameter.opts, *parameter.secondary_opts))
    if parameter.is_flag:
        return names
    kind = parameter.bare_type().removeprefix("list[").removesuffix("]").removeprefix("pathlib.")
    return f"{names} {parameter.metavar or _PLACEHOLDERS.get(kind, 'VALUE')}"


def _number(value: float) -> str:
    return f"{value:,}".removesuffix(".0")


def _meaning(parameter: Any) -> Blocks:
    yield (text := escaped(parameter.help or ""))
    if parameter.type_descriptor.is_choice:
        yield f"One of {', '.join(f'`{choice}`' for choice in parameter.type_descriptor.choices)}."
    if parameter.min is not None and parameter.max is not None:
        yield f"From {_number(parameter.min)} to {_number(parameter.max)}."
    elif parameter.min is not None:
        yield f"At least {_number(parameter.min)}."
    elif parameter.max is not None:
        yield f"At most {_number(parameter.max)}."
    if parameter.multiple and "repeat" not in text.lower():
        yield "Repeatable."
    if parameter.envvar:
        yield f"Also read from `{parameter.envvar}`."
    default = parameter.default
    if parameter.secondary_opts and default is not None:
        default = (parameter.opts if default else parameter.secondary_opts)[0]
    if parameter.required:
        yield "**Required.**"
    elif parameter.show_default and default is not False and default not in (None, ""):
        yield f"Default: `{default}`."


def _usage(path: str, parameters: list[Any]) -> Blocks:
    yield path
    for parameter in parameters:
        name = _name(parameter) + "..." * (parameter.nargs == -1)
        if parameter.required or isinstance(parameter, TyperArgument):
            yield name if parameter.required else f"[{name}]"
    yield "[OPTIONS]"


def _command(path: str, command: Any) -> Blocks:
    yield f"{'#' * len(path.split())} `{path}`"
    yield from prose(command.help)
    is_group = isinstance(command, TyperGroup)
    if not is_group or command.invoke_without_command:
        yield from _parameters(path, command)
    if is_group:
        for name, inner in command.commands.items():
            if not inner.hidden:
                yield from _command(f"{path} {name}", inner)


def _parameters(path: str, command: Any) -> Blocks:
    shown = [parameter for parameter in command.params if not parameter.hidden]
    yield fenced(" ".join(_usage(path, shown)))
    panels: dict[str, list[tuple[str, str]]] = {"Arguments": []}
    for parameter in shown:
        panel = "Arguments" if isinstance(parameter, TyperArgument) else parameter.rich_help_panel or "Options"
        panels.setdefault(panel, []).append((f"`{_name(parameter)}`", " ".join(_meaning(parameter)).strip()))
    yield from (grid((panel, "Meaning"), rows) for panel, rows in panels.items())


def page() -> Blocks:
    commands = {name: command for name, command in typer.main.get_group(app).commands.items() if not command.hidden}
    yield from ("# Commands", "Most people need only these ten commands.")
    rows = [(f"[`{name}`](#tapestry-{name.replace(' ', '-')})", purpose) for name, purpose in MAIN_COMMANDS.items()]
    yield from (grid(("Command", "Use it to"), rows), _INTRODUCTION)
    links = {name: f"[`{name}`](#tapestry-{name})" for name in commands}
    yield bullets(f"{group}: {', '.join(links[name] for name in names)}" for group, names in COMMAND_GROUPS.items())
    yield from ("## Exit codes", _OUTPUT, grid(("Code", "Meaning"), _EXIT_CODES))
    for name in sorted(commands):
        yield from _command(f"tapestry {name}", commands[name])

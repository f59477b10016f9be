"""Lists all commands of `tapestry`."""

from typing import Any

from typer.main import get_command

from peers.cli.app import app


def _find_commands(command: Any, name: str) -> dict[str, Any]:
    """Return the command itself, or for a group all commands below it, by their full names."""
    if not hasattr(command, "commands"):
        return {name: command}
    commands = {}
    for word, subcommand in command.commands.items():
        commands |= _find_commands(subcommand, f"{name} {word}".strip())
    return commands


COMMANDS = _find_commands(get_command(app), name="")
"""Every command by the words that follow `tapestry`, such as "charter amend new"."""

"""All commands of `tapestry`."""

from collections.abc import Iterator
from typing import Any

from typer.main import get_command

from peers.cli.app import app


def _leaves(command: Any, words: str) -> Iterator[tuple[str, Any]]:
    if not hasattr(command, "commands"):
        yield words.strip(), command
    for name, below in getattr(command, "commands", {}).items():
        yield from _leaves(below, f"{words} {name}")


COMMANDS = dict(_leaves(get_command(app), ""))

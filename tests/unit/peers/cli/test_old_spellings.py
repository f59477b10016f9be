"""The old spelling of a renamed option is still accepted, but no longer shown."""

from typing import Annotated, Any

import pytest
import typer
from typer.main import get_command

from peers.cli.old_spellings import add_old_spellings
from tests.processes.commands import run_in_process


def _example(
    valid_days: Annotated[int, typer.Option()],
    notary: Annotated[list[str] | None, typer.Option()] = None,
    train_alone: bool = True,
    link_mbit: float = 20.0,
    link: str = "",
) -> None:
    """A command with a required option, a repeatable one, a flag, and an option that has an old spelling's name."""


def _parse(command_line: str) -> dict[str, Any]:
    app = typer.Typer(add_completion=False)
    app.command()(_example)
    command = get_command(app)
    add_old_spellings(command)
    return command.make_context("example", command_line.split()).params


@pytest.mark.parametrize(
    ("old", "current"),
    [
        ("--days 3", "--valid-days 3"),
        ("--days=3 --no-island", "--valid-days 3 --no-train-alone"),
        ("--days 3 --witness a --notary b", "--valid-days 3 --notary a --notary b"),
    ],
)
def test_old_spelling_gives_the_same_values(old: str, current: str) -> None:
    assert _parse(old) == _parse(current)


def test_spelling_that_the_command_uses_keeps_its_meaning() -> None:
    values = _parse("--valid-days 3 --link fibre")
    assert values["link"] == "fibre"
    assert values["link_mbit"] == 20.0


def test_old_spelling_is_accepted_but_absent_from_help() -> None:
    assert "--days" not in run_in_process("passport", "issue", "--help").stdout
    assert "Invalid value for '--days'" in run_in_process("passport", "issue", "--days", "0").stderr

"""The old spelling of a renamed option is still accepted, but no longer shown.

`add_old_spellings` has one table for all commands, in which, for example, `--days` stands for `--valid-days`, and
`--link` for `--link-mbit`.
"""

from typing import Annotated, Any

import pytest
import typer
from typer.main import get_command

from peers.cli.old_spellings import add_old_spellings
from tests.command_line import tapestry
from tests.unit.peers.cli.invoking import USAGE_ERROR


def example_command(
    valid_days: Annotated[int, typer.Option()],
    notary: Annotated[list[str] | None, typer.Option()] = None,
    train_alone: bool = True,
    link_mbit: float = 20.0,
    link: str = "",
) -> None:
    """A command with a required option, a repeatable one, a flag, and an option that has an old spelling's name."""


def parse_options(command_line: str) -> dict[str, Any]:
    """Return the values that `example_command` would receive."""
    app = typer.Typer(add_completion=False)
    app.command()(example_command)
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
    assert parse_options(old) == parse_options(current)


def test_spelling_that_the_command_uses_keeps_its_meaning() -> None:
    values = parse_options("--valid-days 3 --link fibre")

    assert values["link"] == "fibre"
    assert values["link_mbit"] == 20.0


def test_old_spelling_is_accepted_but_absent_from_help() -> None:
    assert "--days" not in tapestry("passport", "issue", "--help")
    # The complaint is about the value, so the option itself is known.
    assert "Invalid value for '--days'" in tapestry("passport", "issue", "--days", "0", code=USAGE_ERROR)

"""Help and printed lines suit a terminal of 80 columns and 24 rows."""

import os
import shlex
import termios

import pyte
import pytest
from typer.main import get_command

from peers.cli.app import app
from peers.terminal.wrapping import wrap_for_terminal
from tests.command_line import tapestry

COLUMNS = 80
ROWS = 24


def words_in_help(*command: str) -> set[str]:
    return set(tapestry(*command, "--help").replace(",", "").split())


def test_the_help_fits_one_screen() -> None:
    lines = tapestry("--help").splitlines()

    assert len(lines) < ROWS - 1  # the typed command and the next prompt take a row each
    assert max(len(line) for line in lines) < COLUMNS


def test_the_help_names_every_command() -> None:
    visible_commands = {name for name, command in get_command(app).commands.items() if not command.hidden}

    assert visible_commands <= words_in_help()


def test_duplicate_commands_work_but_are_not_listed() -> None:
    assert "peer" not in words_in_help()
    assert "sft" not in words_in_help("build")
    assert "--help" in tapestry("peer", "--help")
    assert "--help" in tapestry("build", "sft", "--help")


@pytest.mark.parametrize("command", ["join", "service", "service remove", "bench home"])
def test_a_flag_shows_no_type(command: str) -> None:
    output = tapestry(*command.split(), "--help")

    assert "--help" in output
    assert "<bool" not in output


@pytest.mark.parametrize(
    ("command", "common"),
    [("join", {"--name", "--data", "--hours", "--yes"}), ("found", {"--name", "--corpus", "--adopt", "--public"})],
)
def test_long_help_leads_with_a_few_common_options(command: str, common: set[str]) -> None:
    parameters = get_command(app).commands[command].params

    # Typer prints the options without a panel first.
    leading = {
        parameter.opts[0]
        for parameter in parameters
        if parameter.param_type_name == "option" and not (parameter.rich_help_panel or parameter.hidden)
    }

    assert common <= leading
    assert len(leading) <= 10


def wrap_for_width(text: str, width: int) -> str:
    """Return the text as Tapestry would print it on a terminal of this width."""
    controller, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (ROWS, width))
    with os.fdopen(controller), os.fdopen(terminal, "w") as stream:
        return wrap_for_terminal(text, stream)


@pytest.mark.parametrize("width", [23, 40, 80])
def test_prose_breaks_between_words(width: int) -> None:
    prose = "the run's 模型 trains on this machine's text, " * 9  # each Chinese character takes two columns
    emulated_screen = pyte.Screen(columns=width, lines=40)

    pyte.Stream(emulated_screen).feed(wrap_for_width(prose, width))

    assert " ".join(emulated_screen.display).split() == prose.split()


@pytest.mark.parametrize("width", [23, 40, 80])
def test_a_long_command_stays_on_one_line_so_that_it_can_be_copied(width: int) -> None:
    command = f"tapestry admit {'i' * 119}" + " --state '/my own disk/a b'" * 9

    printed = wrap_for_width(command, width)

    assert "\n" not in printed
    assert shlex.split(printed) == shlex.split(command)

"""Help and printed lines suit a terminal of 80 columns and 24 rows."""

import os
import shlex
import termios

import pyte
import pytest
from typer.main import get_command

from peers.cli.app import app
from peers.terminal.wrapping import wrap_for_terminal
from tests.processes.commands import run_in_process


def test_the_help_fits_one_screen_and_names_every_command() -> None:
    text = run_in_process("--help").stdout
    assert len(text.splitlines()) < 23
    assert max(map(len, text.splitlines())) < 80
    visible = {name for name, command in get_command(app).commands.items() if not command.hidden}
    assert visible <= set(text.replace(",", "").split())


def test_duplicate_commands_work_but_are_not_listed() -> None:
    assert "peer" not in run_in_process("--help").stdout.replace(",", "").split()
    assert "sft" not in run_in_process("build", "--help").stdout.split()
    assert run_in_process("peer", "--help").returncode == 0
    assert run_in_process("build", "sft", "--help").returncode == 0


@pytest.mark.parametrize("command", ["join", "service", "service remove", "bench home"])
def test_a_flag_shows_no_type(command: str) -> None:
    text = run_in_process(*command.split(), "--help").stdout
    assert "--help" in text
    assert "<bool" not in text


@pytest.mark.parametrize("width", [23, 40, 80])
def test_lines_break_between_words_and_commands_stay_whole(width: int) -> None:
    prose = "the run's 模型 trains on this machine's text, " * 9
    command = f"tapestry admit {'i' * 119}" + " --state '/my own disk/a b'" * 9
    controller, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (24, width))
    with os.fdopen(controller), os.fdopen(terminal, "w") as stream:
        pyte.Stream(screen := pyte.Screen(width, 40)).feed(wrap_for_terminal(prose, stream))
        copied = wrap_for_terminal(command, stream)
    assert " ".join(screen.display).split() == prose.split()
    assert "\n" not in copied
    assert shlex.split(copied) == shlex.split(command)

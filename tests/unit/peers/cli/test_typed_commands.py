"""A command knows whether a person has typed it, and reads single keys from its terminal."""

import shlex
import sys
from contextlib import closing

import pytest

from tests.processes.commands import RunningCommand, Terminal, wait_for

PRINT_IF_TYPED = "from swarm.platform.keyboard import is_typed_command; print('typed:', is_typed_command())"
ECHO_KEY = """
from swarm.platform.keyboard import key_presses
with key_presses() as read_key:
    print("ready", flush=True)
    while not (key := read_key()):
        pass
print("got", ord(key))
"""


@pytest.mark.parametrize("in_script", [False, True])
def test_command_of_a_script_that_shares_the_terminal_is_not_typed(in_script: bool) -> None:
    command = [sys.executable, "-c", PRINT_IF_TYPED]
    if in_script:
        command = ["sh", "-c", f"{shlex.join(command)}; true"]
    with closing(Terminal()) as terminal:
        assert RunningCommand(command=command, terminal_fd=terminal.fd).end() == 0
    assert f"typed: {not in_script}" in terminal.text


def test_key_arrives_without_enter_and_is_not_shown() -> None:
    with closing(Terminal()) as terminal:
        reader = RunningCommand(command=[sys.executable, "-c", ECHO_KEY], terminal_fd=terminal.fd)
        wait_for("the reader", lambda: "ready" in terminal.text)
        terminal.type("+")
        assert reader.end() == 0
    assert terminal.text.split() == ["ready", "got", str(ord("+"))]

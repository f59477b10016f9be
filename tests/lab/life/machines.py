"""The consortium's machines, on which people type commands into terminals."""

import re
import shlex
import signal
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, chdir
from functools import partial
from pathlib import Path
from typing import Any

from tests.pages import commands_on_page
from tests.paths import ROOT
from tests.processes.commands import (
    COMMAND,
    LIMIT_S,
    RunningCommand,
    arguments_of,
    kill_all_processes,
    run_json,
    wait_for,
)
from tests.processes.person import Person

_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_COLUMNS = 1000
"""Wide enough that no invite is wrapped."""

wait_until = partial(wait_for, interval_s=0.5)
"""Waits with few checks, because each reads a whole screen or event log."""


def from_manual(page: str, beginning: str, values: Mapping[str, object]) -> str:
    """Return the first command on a page of the manual that has this beginning, with values for words such as KEY."""
    lines = [line for line in commands_on_page(ROOT / "docs" / page) if line.startswith(beginning)]
    assert lines, f"{page} does not suggest `{beginning}`"
    return fill_in(lines[0], values)


def fill_in(line: str, values: Mapping[str, object]) -> str:
    """Return a suggested command with values for its placeholders."""
    return shlex.join(str(values.get(word, word)) for word in shlex.split(line))


class Screen:
    """A command in a terminal, whose user agrees to every question."""

    def __init__(self, line: str, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self.line = line
        self._person = Person()
        self._running = RunningCommand(
            *arguments_of(line), command=command, terminal_fd=self._person.fd, environment=environment
        )
        self._is_closed = False

    @property
    def text(self) -> str:
        """Everything that the command has shown so far, without colours and cursor movements."""
        return _ESCAPE_SEQUENCE.sub("", self._person.text).replace("\r", "")

    @property
    def is_running(self) -> bool:
        return self._running.is_running

    def read(self, pattern: str) -> str:
        """Wait until the screen shows a pattern, and return its group in the first match."""
        wait_until(
            f"{pattern!r} after `{self.line}`", lambda: bool(re.search(pattern, self.text)) or not self.is_running
        )
        if not self.is_running:
            self.close()  # reads the rest of the output
        matches = re.findall(pattern, self.text)
        assert matches, f"`{self.line}` has not shown {pattern!r}:\n{self.text}"
        return matches[0]

    def wait(self) -> int:
        """Wait for the command to end, and return its exit code."""
        exit_code = self._running.end(limit_s=LIMIT_S)
        self.close()
        return exit_code

    def interrupt(self) -> None:
        """Stop the command as Ctrl+C does."""
        self._running.process.send_signal(signal.SIGINT)
        assert self.wait() == 0, self.text

    def kill_all_processes(self) -> None:
        """End the command and all that it has started at once, as a power cut does."""
        kill_all_processes(self._running)
        self.close()

    def close(self) -> None:
        """Kill the command if it still runs."""
        if not self._is_closed:
            self._is_closed = True
            self._running.kill()
            self._person.close()


class Machine:
    """A host with its own home folder, which is also the working directory of its commands.

    Args:
        prefix: The words that run a command on this host, such as those that enter its network namespace.
        listen: The address at which its peers and servers listen. By default they choose it themselves.
    """

    def __init__(self, name: str, cleanup: ExitStack, prefix: Sequence[str] = (), listen: str = "") -> None:
        self.name = name
        self.home = Path(name).absolute()
        self.home.mkdir()
        self.screens: list[Screen] = []
        self._cleanup = cleanup
        self._prefix = prefix
        self._listen = listen

    def start(self, line: str) -> Screen:
        """Type a line `tapestry ...` into a new terminal."""
        subcommand = arguments_of(line)[0]
        if self._listen and subcommand in ("bootstrap", "join"):
            line += f" --listen {self._listen}"
        command = (*self._prefix, "env", "--chdir", str(self.home), *COMMAND)
        environment = {"XDG_STATE_HOME": str(self.home / "state"), "COLUMNS": str(_COLUMNS)}
        screen = Screen(line, command, environment)

        transcript = Path(f"screen-{self.name}-{len(self.screens):02d}-{subcommand}.txt").absolute()
        self._cleanup.callback(lambda: transcript.write_text(f"$ {line}\n{screen.text}", "utf-8"))
        self._cleanup.callback(screen.close)
        self.screens.append(screen)
        return screen

    def run(self, line: str, *, exit_code: int = 0) -> Screen:
        """Type a command, wait for its end, and check its exit code."""
        screen = self.start(line)
        assert screen.wait() == exit_code, f"`{line}` on {self.name}:\n{screen.text}"
        return screen

    def report(self, line: str) -> dict[str, Any]:
        """Run a command that needs only this machine's files, and return its JSON document.

        It runs in this process, which saves importing torch again.
        """
        with chdir(self.home):
            return run_json(*arguments_of(line))

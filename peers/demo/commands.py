"""Runs `tapestry` commands as child processes of the demo, whose run is called the pilot.

The pilot uses the same command lines that a person would type, and reads their results from the output of `--json`.
"""

import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import IO, Any

from swarm.errors import TapestryError
from swarm.platform.files import read_at
from swarm.platform.processes import start_detached
from swarm.platform.program import Program

_STOP_TIMEOUT_S = 8.0


def format_options(options: Mapping[str, object]) -> list[str]:
    """Return the command-line arguments for a mapping from options to values.

    True gives a bare flag, a list repeats its option for every item, and None or False omits the option.
    """
    argv: list[str] = []
    for option, value in options.items():
        items = value if isinstance(value, list) else [value]
        for item in items:
            if item is True:
                argv.append(option)
            elif item is not None and item is not False:
                argv += [option, str(item)]
    return argv


class Command:
    """A child process. Its output goes to temporary files, so it never blocks on a full pipe."""

    def __init__(self, argv: Sequence[str], folder: Path | None = None) -> None:
        self._stdout = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as the process
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115
        program = Program(
            argv,
            cwd=folder,
            stdout=self._stdout,
            stderr=self._stderr,
            env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"},
        )
        self.process = start_detached(program)

    @property
    def is_running(self) -> bool:
        """Whether the process has not exited yet."""
        return self.process.poll() is None

    @property
    def has_succeeded(self) -> bool:
        """Whether the process has exited with code 0."""
        return self.process.poll() == 0

    @property
    def output(self) -> str:
        """Everything that the command has written to stdout so far."""
        return _read_output(self._stdout)

    @property
    def cause(self) -> str:
        """The cause of a failure: the last line on stderr, or the exit code if stderr is empty."""
        lines = _read_output(self._stderr).strip().splitlines()
        if not lines:
            return f"it ended with code {self.process.returncode}"
        return lines[-1].removeprefix("tapestry: ")

    def wait_for_result(self) -> dict[str, Any]:
        """Wait until the command exits, and return the JSON document that it printed.

        Raises:
            TapestryError: The command printed nothing.
        """
        self.process.wait()
        # The exit code does not decide, because a build that fails its quality check exits with 1 and still prints
        # its manifest.
        if not self.output:
            raise TapestryError(self.cause)
        return json.loads(self.output)

    def close(self) -> None:
        """Wait for a command that was asked to stop, kill it if that takes too long, and discard its output."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(_STOP_TIMEOUT_S)
        self.process.kill()
        self.process.wait()
        self._stdout.close()
        self._stderr.close()


class Commands(AbstractContextManager["Commands"]):
    """A context manager that starts commands from any thread, and on exit stops those that are still running."""

    def __init__(self) -> None:
        self._started: list[Command] = []
        self._lock = threading.Lock()
        self._is_closed = False

    def start(self, *args: object, wrapper: Sequence[str] = (), folder: Path | None = None) -> Command:
        """Start `tapestry ARGS --json`, and return without waiting for it.

        Args:
            wrapper: A program with its arguments, such as `unshare --net`, that runs the command.
            folder: The command's current folder, if it is not that of this process.

        Raises:
            TapestryError: The context has already been left.
        """
        with self._lock:
            if self._is_closed:
                raise TapestryError("the pilot has stopped")
            command = Command([*wrapper, sys.executable, "-P", "-m", "peers", *map(str, args), "--json"], folder)
            self._started.append(command)
            return command

    def run(self, *args: object, wrapper: Sequence[str] = ()) -> dict[str, Any]:
        """Run a command to completion, and return its JSON document. See `start` and `Command.wait_for_result`."""
        return self.start(*args, wrapper=wrapper).wait_for_result()

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._is_closed = True
        # Signal all commands before waiting for any, so that they shut down in parallel.
        for command in self._started:
            command.process.terminate()
        for command in self._started:
            command.close()


def _read_output(file: IO[bytes]) -> str:
    """Return a file's text without moving its offset, which the child process shares and writes at."""
    size_bytes = os.fstat(file.fileno()).st_size
    return read_at(file.fileno(), size_bytes, 0).decode(errors="replace")

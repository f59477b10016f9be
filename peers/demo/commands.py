"""Runs `tapestry` commands as child processes, with the words that a person would type."""

import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import IO, Any

from swarm.errors import TapestryError
from swarm.net.lifeline import tie_to_parent

_STOP_LIMIT_S = 8.0


def format_options(options: Mapping[str, object]) -> list[str]:
    """The words for some options. True is a flag, a list repeats its option, and None or False leaves it out."""
    words: list[str] = []
    for option, value in options.items():
        for each in value if isinstance(value, list) else [value]:
            if each is not None and each is not False:
                words += [option] if each is True else [option, str(each)]
    return words


class Command:
    """A running command. Its output goes to files, so it never waits for a reader."""

    def __init__(self, words: Sequence[str]) -> None:
        self._out = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as the process
        self._err = tempfile.TemporaryFile()  # noqa: SIM115
        self.process = subprocess.Popen(
            words,
            stdin=subprocess.DEVNULL,
            stdout=self._out,
            stderr=self._err,
            env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"},
            preexec_fn=tie_to_parent(),
        )

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    @property
    def output(self) -> str:
        return _text_of(self._out)

    @property
    def cause(self) -> str:
        """The last line that the command wrote to stderr."""
        lines = _text_of(self._err).strip().splitlines()
        return lines[-1].removeprefix("tapestry: ") if lines else f"it ended with code {self.process.returncode}"

    def document(self) -> dict[str, Any]:
        """Waits for the end, and returns what the command printed. Raises TapestryError if it failed without that."""
        self.process.wait()
        if not self.output:  # a build that the gate has stopped exits with 1 too, but prints its record
            raise TapestryError(self.cause)
        return json.loads(self.output)

    def close(self) -> None:
        """Waits for a command that was asked to end, and kills one that takes too long."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(_STOP_LIMIT_S)
        self.process.kill()
        self.process.wait()
        self._out.close()
        self._err.close()


class Commands(AbstractContextManager["Commands"]):
    """Starts commands from any thread. As a context manager, it stops those that still run at the end."""

    def __init__(self) -> None:
        self._started: list[Command] = []
        self._lock = threading.Lock()
        self._is_over = False

    def start(self, *words: object, before: Sequence[str] = ()) -> Command:
        """Starts `tapestry WORDS --json`. `before` is a program, with its arguments, that runs the command."""
        with self._lock:
            if self._is_over:
                raise TapestryError("the pilot has stopped")
            self._started.append(Command([*before, sys.executable, "-P", "-m", "peers", *map(str, words), "--json"]))
            return self._started[-1]

    def run(self, *words: object, before: Sequence[str] = ()) -> dict[str, Any]:
        """Runs a command to its end. Returns and raises as `Command.document`."""
        return self.start(*words, before=before).document()

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._is_over = True
        for command in self._started:
            command.process.terminate()
        for command in self._started:
            command.close()


def _text_of(file: IO[bytes]) -> str:
    """Reads without moving the file's offset, at which the command writes."""
    return os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0).decode(errors="replace")

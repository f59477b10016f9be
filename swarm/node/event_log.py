"""Writes a node's events as JSON lines: in the state folder to stay, and on stdout for the program that started it.

A full disk or a power cut can cut a line short. Such a line is closed before the next one, so that only it is lost.
"""

import os
import sys
from collections.abc import Callable
from pathlib import Path

from swarm import events
from swarm.clock import unix_s
from swarm.errors import StateError


def print_event(at: float, event: events.AnyEvent) -> None:
    sys.stdout.buffer.write(events.encode_line(at, event))
    sys.stdout.buffer.flush()


class EventLog:
    """The sink of a node: each event goes to `tell`, and as one line into the state folder."""

    def __init__(self, folder: Path, tell: Callable[[float, events.AnyEvent], None] = print_event) -> None:
        self._tell = tell
        self._path = folder / "events.jsonl"
        try:
            self._file = self._path.open("ab+", buffering=0)
            if self._file.seek(0, os.SEEK_END):
                self._file.seek(-1, os.SEEK_END)
                if self._file.read(1) != b"\n":
                    self._file.write(b"\n")
        except OSError as error:
            raise StateError(f"cannot write {self._path}: {error.strerror}") from None

    def __call__(self, event: events.AnyEvent) -> None:
        """Raises StateError when the disk refuses."""
        at = unix_s()
        line = events.encode_line(at, event)
        self._tell(at, event)
        try:
            while line:
                line = line[self._file.write(line) :]  # an unbuffered write may take only a part; the next says why
        except OSError as error:
            raise StateError(f"cannot write {self._path}: {error.strerror}") from None

"""Writes a node's events as JSON lines: in the state folder to stay, and on stdout for the program that started it.

A full disk or a power cut can cut a line short. Such a line is closed before the next one, so that only it is lost.
A log that has grown to `MAX_BYTES` is rotated: `swarm.events.tail` has the files, and reads them.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from swarm import events
from swarm.clock import unix_s
from swarm.errors import disk_errors
from swarm.events.tail import LOG_NAME, older
from swarm.sovereignty.statements import ends_inside_a_line

MAX_BYTES = 16_000_000


def print_event(at: float, event: events.AnyEvent) -> None:
    sys.stdout.buffer.write(events.encode_line(at, event))
    sys.stdout.buffer.flush()


class EventLog:
    """The sink of a node: each event goes to `tell`, and as one line into the state folder."""

    def __init__(self, folder: Path, forward: Callable[[float, events.AnyEvent], None] = print_event) -> None:
        self._tell = forward
        self._path = folder / LOG_NAME
        self._started = b""
        with disk_errors(self._path, "write"):
            self._file = self._path.open("ab+", buffering=0)
            if ends_inside_a_line(self._file):
                self._file.write(b"\n")

    def __call__(self, event: events.AnyEvent) -> None:
        """Raises StateError when the disk refuses."""
        at = unix_s()
        line = events.encode_line(at, event)
        self._tell(at, event)
        with disk_errors(self._path, "write"):
            if self._file.tell() >= MAX_BYTES:
                with suppress(FileNotFoundError):  # a user may delete the log
                    self._path.replace(older(self._path))
                full, self._file = self._file, self._path.open("ab+", buffering=0)
                full.close()
                self._write(self._started)
            self._write(line)
        if isinstance(event, events.NodeStarted):
            self._started = line

    def _write(self, line: bytes) -> None:
        while line:
            line = line[self._file.write(line) :]  # an unbuffered write may take only a part; the next says why

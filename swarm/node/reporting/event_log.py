"""Writes a node's events as JSON lines, both to a log in the state folder and to stdout for the parent process.

A full disk or a power cut can tear a line. It is closed before the next one is written, so that only one event is lost.
A log that has reached `MAX_BYTES` is rotated. `swarm.events.tail` names the files and reads them.
"""

import sys
from collections.abc import Callable
from pathlib import Path

from swarm import events
from swarm.clock import unix_s
from swarm.errors import disk_errors
from swarm.events.tail import LOG_NAME, older
from swarm.platform.errors import FileHeldError
from swarm.platform.files import open_removable, rename_path
from swarm.sovereignty.statements import ends_inside_a_line

MAX_BYTES = 16_000_000
_RETRY_AFTER_BYTES = 1_000_000
"""A log that could not be rotated grows by this much until the next attempt, because each one may take seconds."""


def print_event(at: float, event: events.AnyEvent) -> None:
    """Write an event to stdout as one JSON line."""
    sys.stdout.buffer.write(events.encode_line(at, event))
    sys.stdout.buffer.flush()


class EventLog:
    """A node's event sink, which passes each event to `forward` and appends it to the log in the state folder."""

    def __init__(self, folder: Path, forward: Callable[[float, events.AnyEvent], None] = print_event) -> None:
        self._forward = forward
        self._path = folder / LOG_NAME
        self._node_started_line = b""
        self._retry_at_bytes = 0
        with disk_errors(self._path, "write"):
            self._file = open_removable(self._path, "ab+", buffering=0)
            if ends_inside_a_line(self._file):
                self._file.write(b"\n")

    def __call__(self, event: events.AnyEvent) -> None:
        """Log an event, or raise `StateError` if the disk fails."""
        at = unix_s()
        line = events.encode_line(at, event)
        self._forward(at, event)

        with disk_errors(self._path, "write"):
            if self._file.tell() >= max(MAX_BYTES, self._retry_at_bytes):
                self._rotate()
            self._write(line)
        if isinstance(event, events.NodeStarted):
            self._node_started_line = line

    def _rotate(self) -> None:
        """Start a new file. It repeats the `NodeStarted` event, so that it can be read without the older one."""
        try:
            rename_path(self._path, older(self._path))
        except FileNotFoundError:
            pass  # A user has deleted the log.
        except FileHeldError:
            self._retry_at_bytes = self._file.tell() + _RETRY_AFTER_BYTES
            return

        self._retry_at_bytes = 0
        full_file = self._file
        self._file = open_removable(self._path, "ab+", buffering=0)
        full_file.close()
        self._write(self._node_started_line)

    def _write(self, line: bytes) -> None:
        # An unbuffered write may take only part of the data. If the disk is full, the next write raises the error.
        while line:
            written_bytes = self._file.write(line)
            line = line[written_bytes:]

"""Follows a node's event log like `tail -F`, as it grows and across rotations.

    STATE/events.jsonl      the newest events
    STATE/events.jsonl.1    those before them

After a rotation, the log begins with a copy of the last `NodeStarted` line, so that each file identifies its peer.
"""

import os
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO

from swarm.platform.files import open_removable

LOG_NAME = "events.jsonl"
_MAX_READ_BYTES = 8 * 1024 * 1024
_STARTED = b'"NodeStarted"'


def older(path: Path) -> Path:
    """Return the path that a log is renamed to when it is rotated."""
    return path.with_name(f"{path.name}.1")


class Tail:
    """Reads each line of a log once, starting with the rotated file. It keeps no file open between reads.

    It remembers the file that it is reading by its inode, because a rotation changes the name.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._inode: int | None = None
        self._offset = 0
        self._started_line = b""
        """The last `NodeStarted` line that was read."""
        self.has_more = False
        """Whether the last read stopped before the end of the log."""

    def lines(self) -> list[bytes]:
        """Return the complete lines that were added since the last call, a few megabytes at most. Raises OSError."""
        with ExitStack() as stack:
            files = self._open_files(stack)
            if not files:
                return []
            newest_inode = next(iter(files))
            data = self._read_next(files)

        complete = data[: data.rfind(b"\n") + 1]  # A line that is still being written waits for the next read.
        lines = complete.splitlines()
        self._drop_repeated_start(lines)

        self._offset += len(complete)
        self.has_more = len(data) == _MAX_READ_BYTES
        if self._inode != newest_inode and not self.has_more:  # The rotated file is finished.
            self._inode = newest_inode
            self._offset = 0
            self.has_more = True
        return lines

    def _drop_repeated_start(self, lines: list[bytes]) -> None:
        """Remove the `NodeStarted` line that a rotation has copied to a file's start, and remember the newest one."""
        if self._offset == 0 and lines and lines[0] == self._started_line:
            del lines[0]
        for line in reversed(lines):
            if _STARTED in line:
                self._started_line = line
                break

    def _open_files(self, stack: ExitStack) -> dict[int, BinaryIO]:
        """Open the log's files that exist, and return them by inode, newest first."""
        files: dict[int, BinaryIO] = {}
        for path in (self._path, older(self._path)):  # In this order, a rotation in between cannot hide a file.
            with suppress(FileNotFoundError):
                file = stack.enter_context(open_removable(path))
                files[os.fstat(file.fileno()).st_ino] = file
        return files

    def _read_next(self, files: dict[int, BinaryIO]) -> bytes:
        """Read from the current position, or from the start of the oldest file if ours is gone or was truncated."""
        if self._inode is None or self._inode not in files or files[self._inode].seek(0, os.SEEK_END) < self._offset:
            self._inode = next(reversed(files))  # the oldest
            self._offset = 0
        file = files[self._inode]
        file.seek(self._offset)
        return file.read(_MAX_READ_BYTES)

"""Follows a node's log of events as it grows, and when it is rotated.

    STATE/events.jsonl      the newest events
    STATE/events.jsonl.1    those before them

After a rotation the log begins with a copy of the last `NodeStarted` line, so that each file names its peer.
"""

import os
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO

LOG_NAME = "events.jsonl"
_AT_ONCE_BYTES = 8 * 1024 * 1024
_STARTED = b'"NodeStarted"'


def older(path: Path) -> Path:
    """The place of a log after its rotation."""
    return path.with_name(f"{path.name}.1")


class Tail:
    """Reads both files of one log, and each line once. It holds no file open between two reads."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._inode: int | None = None
        self._at_bytes = 0
        self._started = b""
        self.has_more = False
        """Whether the last read left lines for the next."""

    def lines(self) -> list[bytes]:
        """Whole lines since the last call, some megabytes at most. Raises OSError."""
        with ExitStack() as stack:
            files: dict[int, BinaryIO] = {}
            for path in (self._path, older(self._path)):  # in this order, a rotation in between hides no file
                with suppress(FileNotFoundError):
                    file = stack.enter_context(path.open("rb"))
                    files[os.fstat(file.fileno()).st_ino] = file
            if not files:
                return []
            newest, oldest = next(iter(files)), next(reversed(files))
            if self._inode is None or self._inode not in files or files[self._inode].seek(0, 2) < self._at_bytes:
                self._inode, self._at_bytes = oldest, 0
            files[self._inode].seek(self._at_bytes)
            data = files[self._inode].read(_AT_ONCE_BYTES)
        whole = data[: data.rfind(b"\n") + 1]  # a line still being written waits for the next read
        lines = whole.splitlines()
        if not self._at_bytes and lines and lines[0] == self._started:
            del lines[0]
        self._started = next((line for line in reversed(lines) if _STARTED in line), self._started)
        self._at_bytes += len(whole)
        self.has_more = len(data) == _AT_ONCE_BYTES
        if self._inode != newest and not self.has_more:
            self._inode, self._at_bytes, self.has_more = newest, 0, True
        return lines

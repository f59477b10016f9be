"""Makes pipes and redirected standard streams behave on Windows as they do elsewhere."""

import errno
import io
import math
import os
import sys
import threading
from typing import TYPE_CHECKING, TextIO

from swarm.platform.windows.sockets import wait_for_pipe

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer, WriteableBuffer

assert sys.platform == "win32"


class RedirectedFile(io.FileIO):
    """A pipe, a file or the null device."""

    def isatty(self) -> bool:
        """The C runtime takes the null device for a terminal."""
        return False

    def write(self, data: "ReadableBuffer", /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno != errno.EINVAL:  # The C runtime's code for a pipe without a reader.
                raise
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None


class InterruptiblePipe(io.FileIO):
    """The reading end of a pipe. The main thread polls it, because Ctrl+C does not interrupt a blocked read."""

    def readinto(self, buffer: "WriteableBuffer", /) -> int:
        if threading.current_thread() is threading.main_thread():
            wait_for_pipe(self.fileno(), math.inf)
        return super().readinto(buffer)


def prepare_standard_streams() -> None:
    if _is_redirected(sys.stdin):
        reader = io.BufferedReader(RedirectedFile(sys.stdin.fileno(), closefd=False))
        # PowerShell may begin its text with a byte order mark.
        sys.stdin = io.TextIOWrapper(reader, encoding="utf-8-sig", errors="replace")
    if _is_redirected(sys.stdout):
        sys.stdout = _utf8_writer(sys.stdout)
    if _is_redirected(sys.stderr):
        sys.stderr = _utf8_writer(sys.stderr)


def _is_redirected(stream: TextIO | None) -> bool:
    """Python has a class of its own for a console, which takes any character."""
    buffer = getattr(stream, "buffer", None)
    raw = getattr(buffer, "raw", buffer)  # `python -u` has no buffer in between.
    return type(raw) is io.FileIO


def _utf8_writer(stream: TextIO) -> TextIO:
    stream.flush()
    writer = io.BufferedWriter(RedirectedFile(stream.fileno(), "w", closefd=False))
    return io.TextIOWrapper(writer, encoding="utf-8", errors="backslashreplace", line_buffering=True)

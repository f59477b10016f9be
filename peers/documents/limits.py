"""Limits the work on one document, so that a small file cannot take hours or gigabytes, and a hang ends quickly."""

import io
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import BinaryIO

MAX_BYTES = 2**27
"""Of one document's markup, and of one mail."""
ENCRYPTED = "it is encrypted: save a copy without protection, or move it out of the folder"
SAVE_AS_TEXT = "if you trust it, save its text as .txt"
_MIB = 2**20
_ALWAYS_BYTES = 8 * _MIB
_MAX_TIMES = 100

ON_PROGRESS = ContextVar[Callable[[int], None] | None]("on_progress", default=None)
"""Is called with the size of each page or part that a parser takes up, so that the parser gets the time for it."""


class RefusedError(Exception):
    """A document cannot be read. The message is the cause, and holds nothing from the file."""


@dataclass(frozen=True)
class ParserLimits:
    """What the parser process may use for one document. Times are processor times, except for `blocked_s`."""

    memory_bytes: int = 1024 * _MIB
    base_s: float = 15
    """The time for each step, such as a page of a PDF, a part of a DOCX or EPUB, a web page or a mail."""
    s_per_mib: float = 30
    """The further time for each MiB that a step has unpacked. Ordinary documents need a tenth of it or less."""
    max_s: float = 1800
    """The time for all steps together."""
    blocked_s: float = 60
    """How long the process may use no processor time, while its parent waits for it."""

    def seconds_for(self, size_bytes: int) -> float:
        """Return the processor time for a step of this size."""
        return min(self.max_s, self.base_s + int(self.s_per_mib * size_bytes / _MIB))


def out_of_memory(limits: ParserLimits) -> str:
    """Return the cause for a document that exceeds the limit on memory."""
    limit = f"{limits.memory_bytes // _MIB:,} MiB of memory"
    return f"reading it takes more than {limit}, the limit for a document: {SAVE_AS_TEXT}"


class Budget:
    """Counts the bytes that a file unpacks to, which is also how its parser reports progress."""

    def __init__(self, file: BinaryIO) -> None:
        size_bytes = file.seek(0, io.SEEK_END)
        file.seek(0)
        self.limit = min(MAX_BYTES, max(_ALWAYS_BYTES, _MAX_TIMES * size_bytes))
        self._left = self.limit

    def spend(self, size_bytes: int) -> None:
        self._left -= size_bytes
        if self._left < 0:
            cause = f"it unpacks to more than {self.limit:,} bytes, the limit for a file of its size"
            raise RefusedError(f"{cause}: {SAVE_AS_TEXT}")
        on_progress = ON_PROGRESS.get()
        if on_progress is not None:
            on_progress(size_bytes)

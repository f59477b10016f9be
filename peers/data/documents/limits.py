"""Limits the work on one document by the size of its file, so that a small file cannot take hours or gigabytes."""

import io
from typing import BinaryIO

MAX_BYTES = 2**27
"""Of one document's markup, and of one mail."""
ENCRYPTED = "it is encrypted: save a copy without protection, or move it out of the folder"
_ALWAYS_BYTES, _MAX_TIMES = 2**23, 100


class RefusedError(Exception):
    """A document cannot be read. The message is the cause, and holds nothing from the file."""


class Budget:
    """Counts the bytes that a file unpacks to. Pictures are never unpacked."""

    def __init__(self, file: BinaryIO) -> None:
        self.limit = self._left = min(MAX_BYTES, max(_ALWAYS_BYTES, _MAX_TIMES * file.seek(0, io.SEEK_END)))
        file.seek(0)

    def spend(self, size_bytes: int) -> None:
        self._left -= size_bytes
        if self._left < 0:
            cause = f"it unpacks to more than {self.limit:,} bytes, the limit for a file of its size"
            raise RefusedError(f"{cause}: if you trust it, save its text as .txt")

"""Bounds a file to which another process appends its output."""

import os
from contextlib import suppress


def trim(descriptor: int, most_bytes: int) -> None:
    """Cuts a file that is too long down to the last half of its limit. Lines written just then may be lost.

    The file must be open for reading and appending. It is never opened by name: the writer may have put a link there.
    """
    with suppress(OSError):  # a full disk loses old output, and ends nothing
        size_bytes = os.fstat(descriptor).st_size
        if size_bytes > most_bytes:
            end = os.pread(descriptor, most_bytes // 2, size_bytes - most_bytes // 2)
            os.ftruncate(descriptor, 0)
            os.write(descriptor, end[end.find(b"\n") + 1 :])

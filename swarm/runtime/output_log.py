"""Limits the size of a log file to which another process appends its output."""

import os
from contextlib import suppress

from swarm.platform.files import read_at, resize_file


def trim(descriptor: int, max_bytes: int) -> None:
    """If the file exceeds the limit, keep only its end, up to half the limit. Lines written meanwhile may be lost.

    The file must be open for reading and appending. It is never opened by name, because a sandboxed writer could have
    replaced it with a link to another file.
    """
    # On a full disk, losing old output is better than stopping the peer.
    with suppress(OSError):
        size_bytes = os.fstat(descriptor).st_size
        if size_bytes <= max_bytes:
            return
        kept_bytes = max_bytes // 2
        tail = read_at(descriptor, kept_bytes, size_bytes - kept_bytes)
        first_whole_line = tail.find(b"\n") + 1
        resize_file(descriptor, 0)
        os.write(descriptor, tail[first_whole_line:])

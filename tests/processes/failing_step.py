"""Interrupts a peer's outer step halfway through writing a chunk to disk.

A test installs this file as the peer's `sitecustomize`. The fault happens while a trigger file is in the folder that
holds the chunks: `trigger-kill` kills the process, and `trigger-full` reports a full disk. Only chunks with an odd
index fail, so that the step has begun its work by then.
"""

import errno
import os
import signal
import sys
from pathlib import Path

_real_pwrite = os.pwrite


def _chunk_being_stepped() -> int | None:
    """Return the chunk that the outer step is working on, from the call stack, or None outside an outer step."""
    frame = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "_step_chunk":
            return frame.f_locals["chunk"]
        frame = frame.f_back
    return None


def _failing_pwrite(fd: int, data: memoryview, offset: int) -> int:
    chunk = _chunk_being_stepped()
    if chunk is None or chunk % 2 == 0:
        return _real_pwrite(fd, data, offset)

    folder = Path(f"/proc/self/fd/{fd}").readlink().parent
    triggers = [path.name for path in folder.glob("trigger-*")]
    if not triggers:
        return _real_pwrite(fd, data, offset)

    _real_pwrite(fd, data[: len(data) // 2], offset)
    if "trigger-kill" in triggers:
        os.kill(os.getpid(), signal.SIGKILL)
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


if __name__ == "sitecustomize":
    os.pwrite = _failing_pwrite

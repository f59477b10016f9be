"""As a peer's `sitecustomize`, this cuts off outer steps on files in the middle of their second chunk.

It does so while a file `order-kill` (SIGKILL) or `order-full` (a full disk) lies beside the chunks' file.
"""

import errno
import os
import signal
import sys
from pathlib import Path

_pwrite = os.pwrite


def _chunk_of_step() -> int | None:
    frame = sys._getframe()
    while frame is not None and frame.f_code.co_name != "_step_chunk":
        frame = frame.f_back
    return None if frame is None else frame.f_locals["chunk"]


def _failing(fd: int, data: memoryview, offset: int) -> int:
    if (_chunk_of_step() or 0) % 2:
        folder = Path(f"/proc/self/fd/{fd}").readlink().parent
        if orders := [path.name for path in folder.glob("order-*")]:
            _pwrite(fd, data[: len(data) // 2], offset)
            if "order-kill" in orders:
                os.kill(os.getpid(), signal.SIGKILL)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return _pwrite(fd, data, offset)


if __name__ == "sitecustomize":
    os.pwrite = _failing

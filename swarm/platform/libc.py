"""Calls the C library, for functions that Python lacks. Windows can import this module, but has no `LIBC`.

The sandbox's launcher imports it without site packages, so it uses only the standard library.
"""

import ctypes
import os
import sys
from typing import cast

LIBC = cast(ctypes.CDLL, None) if sys.platform == "win32" else ctypes.CDLL(None, use_errno=True)
"""The C library. It is loaded at import, because loading is not safe after a fork."""
_PR_SET_PDEATHSIG = 1
_SIGKILL = 9


def check_result(result: int, name: str) -> int:
    """Return the result of a C function, or raise OSError with `name` as its file name if the function failed."""
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), name)
    return result


def prctl(option: int, *arguments: int) -> int:
    """Call Linux's prctl(2), with zeros for the arguments that are left out. Raises OSError."""
    padded = (*arguments, 0, 0, 0, 0)[:4]
    return check_result(LIBC.prctl(option, *map(ctypes.c_ulong, padded)), "prctl")


def set_parent_death_signal(number: int = _SIGKILL) -> None:
    """Have the kernel send this process a signal when the thread that forked it ends. Linux only."""
    if sys.platform == "linux":
        prctl(_PR_SET_PDEATHSIG, number)

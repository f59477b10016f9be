"""Network namespaces through the two system calls themselves: Python 3.11 has neither `os.unshare` nor `os.setns`.

Both act on the calling thread only. Threads and processes that it starts later begin in the same namespace.
"""

import ctypes
import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

_Found = TypeVar("_Found")
_CLONE_NEWNET = 0x4000_0000
_libc = ctypes.CDLL(None, use_errno=True)


def leave_for_new() -> int:
    """Moves this thread into a new network namespace and returns a descriptor that keeps it alive.

    Raises:
        OSError: without the right to make one.
    """
    try:
        _check(_libc.unshare(_CLONE_NEWNET))
    except OSError as error:
        raise OSError(f"{error.strerror}: only root, or root of a user namespace, makes network namespaces") from None
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)


def enter(namespace: int) -> None:
    """Moves this thread into the namespace behind an open descriptor."""
    _check(_libc.setns(namespace, _CLONE_NEWNET))


def enter_path(path: Path) -> None:
    """Moves this thread into the namespace that a file stands for."""
    namespace = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        enter(namespace)
    finally:
        os.close(namespace)


def start_inside(path: Path, work: Callable[[], _Found]) -> Future[_Found]:
    """Starts `work` in a thread that enters the namespace and ends there, so that the caller stays in its own."""

    def entered() -> _Found:
        enter_path(path)
        return work()

    thread = ThreadPoolExecutor(1)
    found = thread.submit(entered)
    thread.shutdown(wait=False)
    return found


def read_inside(path: Path, file: str) -> str:
    """The text of `file` in /proc/thread-self/net, read inside the namespace."""
    return start_inside(path, Path("/proc/thread-self/net", file).read_text).result()


def _check(result: int) -> None:
    if result != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))

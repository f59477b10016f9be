"""Translates the errors of pywin32, and outlasts other programs that hold a file."""

import errno
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path

import pywintypes
import winerror

from swarm.clock import pause_s, process_s
from swarm.platform.errors import FileHeldError

assert sys.platform == "win32"


HELD_LIMIT_S = 5.0
_FIRST_PAUSE_S = 0.01
_LONGEST_PAUSE_S = 0.25
_HELD_CODES = (
    winerror.ERROR_SHARING_VIOLATION,
    winerror.ERROR_LOCK_VIOLATION,
    # Replacing an open file gives the same code as a missing permission.
    winerror.ERROR_ACCESS_DENIED,
    # A removed file may stay in its folder until the last program has closed it.
    winerror.ERROR_DIR_NOT_EMPTY,
)
_REMEDY = (
    "another program holds it open, or you may not change it. Close that program, or exclude the folder from your "
    "virus scanner and backup"
)


@contextmanager
def os_errors(path: Path | str | None = None) -> Generator[None]:
    """Turn an error of pywin32 into the OSError that Python itself would raise, such as FileNotFoundError."""
    try:
        yield
    except pywintypes.error as error:
        name = None if path is None else str(path)
        raise OSError(0, error.strerror.rstrip("."), name, error.winerror) from None


def retry_while_held[T](action: Callable[[], T], path: Path | str) -> T:
    """Repeat an action while another program holds its file, as virus scanners briefly do with every new one.

    Raises:
        FileHeldError: The file is still held after `HELD_LIMIT_S`. The error's `strerror` names the remedy.
    """
    deadline_s = process_s() + HELD_LIMIT_S
    next_pause_s = _FIRST_PAUSE_S
    while True:
        try:
            with os_errors(path):
                return action()
        except OSError as error:
            if error.winerror not in _HELD_CODES:
                raise
            if process_s() >= deadline_s:
                raise FileHeldError(errno.EACCES, _REMEDY, str(path)) from error
        pause_s(next_pause_s)
        next_pause_s = min(2 * next_pause_s, _LONGEST_PAUSE_S)

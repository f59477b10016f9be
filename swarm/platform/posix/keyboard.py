"""Key presses on Linux and macOS."""

import os
import select
import sys
import termios
import tty
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress

assert sys.platform != "win32"

_STDIN = 0
_MAX_PENDING_BYTES = 4096


def is_typed_command() -> bool:
    """Return whether this process was started at a shell's prompt, and not by a script that shares the terminal."""
    # An interactive shell gives each command a process group of its own, whereas a script's commands stay in its group.
    return _is_in_foreground() and os.getpgrp() == os.getpid()


@contextmanager
def key_presses() -> Generator[Callable[[], str] | None]:
    """Yield a function that returns what has been typed since its last call, or None if there is no terminal.

    Typed keys are not shown meanwhile, and Ctrl+C works as usual.
    """
    if not _is_in_foreground():
        yield None
        return

    settings = termios.tcgetattr(_STDIN)
    tty.setcbreak(_STDIN)
    try:
        yield _read_pending
    finally:
        if _is_in_foreground():
            with suppress(termios.error):  # The terminal has been closed.
                termios.tcsetattr(_STDIN, termios.TCSAFLUSH, settings)


def _read_pending() -> str:
    if not _is_in_foreground():
        return ""
    readable, _, _ = select.select([_STDIN], [], [], 0)
    with suppress(OSError):  # The terminal has been closed.
        if readable:
            return os.read(_STDIN, _MAX_PENDING_BYTES).decode(errors="replace")
    return ""


def _is_in_foreground() -> bool:
    """Return whether this process may use its terminal. The system would stop a background job that tried."""
    try:
        return os.tcgetpgrp(_STDIN) == os.getpgrp()
    except OSError:
        return False

"""The end of a session on Windows.

A closed console is reported to a handler. A sign-out or a shutdown is reported only to windows, so this process gets an
invisible one. In both cases Windows kills the process as soon as it has answered, or else after five seconds.
"""

import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import cache
from typing import Any, cast

import win32api
import win32con
import win32gui
import win32process

from swarm.clock import pause_s
from swarm.platform.windows.errors import os_errors
from swarm.platform.windows.processes import hang_up

assert sys.platform == "win32"

WINDOW_CLASS = "Tapestry"
_GRACE_S = 5.0
_FIRST_TO_END = 0x3FF
"""The highest shutdown level for applications. Windows leaves our children running until it is done with us."""
_LISTENERS: list[Callable[[float], None]] = []


@contextmanager
def hang_up_at_session_end(on_deadline: Callable[[float], None]) -> Generator[None]:
    _LISTENERS.append(on_deadline)
    try:
        _subscribe()
        yield
    finally:
        _LISTENERS.remove(on_deadline)


@cache
def _subscribe() -> None:
    """This lasts as long as the process, because removing a console's handler may block while that is running."""
    with os_errors():
        win32process.SetProcessShutdownParameters(_FIRST_TO_END, 0)
        win32api.SetConsoleCtrlHandler(_on_console_event, True)
    threading.Thread(target=_run_window, daemon=True).start()


def _run_window() -> None:
    window_class = cast(Any, win32gui.WNDCLASS())
    window_class.lpszClassName = WINDOW_CLASS
    window_class.lpfnWndProc = {win32con.WM_ENDSESSION: _on_end_session, win32con.WM_CLOSE: _on_close}
    win32gui.RegisterClass(window_class)
    # It has no style, position, size, parent or menu.
    win32gui.CreateWindow(WINDOW_CLASS, "Tapestry", 0, 0, 0, 0, 0, 0, 0, 0, None)
    win32gui.PumpMessages()


def _on_console_event(event: int) -> bool:
    if event in (win32con.CTRL_C_EVENT, win32con.CTRL_BREAK_EVENT):
        return False  # The next handler turns these into signals.
    _stop_before_deadline()
    return True


def _on_end_session(window: int, message: int, is_ending: int, reasons: int) -> int:
    if is_ending:  # Another program may have cancelled the sign-out.
        _stop_before_deadline()
    return 0


def _on_close(*_: int) -> int:
    """`taskkill` asks in this way, and sets no deadline."""
    hang_up()
    return 0


def _stop_before_deadline() -> None:
    for listener in list(_LISTENERS):
        listener(_GRACE_S)
    hang_up()
    pause_s(_GRACE_S)  # This withholds the answer. The main thread ends the process once it is ready.

"""Catches the signals that stop a user's training loop, so that the loop can leave its run cleanly.

A script's own handlers come first: a signal is caught only while it has its default handler, and a handler that the
script installs later is never removed. Forked children, such as the workers of a `multiprocessing.Pool`, get the
default handlers back, because their parent ends them with SIGTERM.
"""

import signal
import threading
from collections.abc import Callable, Iterable
from functools import cache
from types import FrameType

from swarm.platform.forks import reset_signals_in_forks
from swarm.platform.processes import HANG_UP, STOP_SIGNALS

TERMINATION_SIGNALS = (signal.SIGTERM, HANG_UP)
"""The stop signals that by default end a process without any clean-up."""
_SIGNAL_EXIT_BASE = 128
"""A shell reports a process that a signal has ended with this code plus the signal's number."""


class StopSignals:
    """A signal handler that calls `on_signal` with the signal's number."""

    def __init__(self, on_signal: Callable[[int], None]) -> None:
        self._on_signal = on_signal

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self._on_signal(number)

    def catch(self, numbers: Iterable[int]) -> None:
        """Handle those of the signals that the script neither handles nor ignores."""
        if not _is_main_thread():
            return
        _protect_forks()
        for number in numbers:
            if signal.getsignal(number) is _default_handler(number):
                signal.signal(number, self)

    def release(self, numbers: Iterable[int]) -> None:
        """Give the signals their default handlers back, unless the script has replaced this one."""
        if not _is_main_thread():
            return
        for number in numbers:
            if signal.getsignal(number) is self:
                signal.signal(number, _default_handler(number))


def exception_for(number: int) -> BaseException:
    """Return the exception that ends a script for a signal, and runs its `with` and `finally` blocks on the way."""
    if number == signal.SIGINT:
        return KeyboardInterrupt()
    return SystemExit(_SIGNAL_EXIT_BASE + number)


def _default_handler(number: int) -> Callable[[int, FrameType | None], object] | signal.Handlers:
    return signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL


def _is_main_thread() -> bool:
    """Return whether this thread may set signal handlers."""
    return threading.current_thread() is threading.main_thread()


@cache
def _protect_forks() -> None:
    reset_signals_in_forks(STOP_SIGNALS, _restore_default_handlers)


def _restore_default_handlers() -> None:
    for number in STOP_SIGNALS:
        if isinstance(signal.getsignal(number), StopSignals):
            signal.signal(number, _default_handler(number))

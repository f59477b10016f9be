"""Helpers for commands that may take a long time: they report progress, and clean up when they are terminated."""

import signal
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path

from swarm.events import RunEnded
from swarm.platform.processes import HANG_UP

FinalModel = Callable[[Path, RunEnded], tuple[Path, str]]
"""Exports the model of an ended run from a state folder, and returns its folder and a message. `app.py` supplies it."""

QUIET_S = 2.0
"""A command that finishes within this time reports no progress."""
REPORT_INTERVAL_S = 10.0


class ProgressReporter:
    """A context manager that prints the current activity on stderr from a background thread.

    The first line appears after `quiet_s`. Later lines appear at most every `every_s` if the activity has changed.
    """

    def __init__(self, quiet_s: float = QUIET_S, every_s: float = REPORT_INTERVAL_S) -> None:
        self._quiet_s = quiet_s
        self._every_s = every_s
        self._activity = ""
        self._stream = sys.stderr  # Saved now, because the work may redirect stderr to silence a library.
        self._finished = threading.Event()
        self._thread = threading.Thread(target=self._print_periodically, daemon=True)

    def report(self, text: str) -> None:
        """Set the current activity, or clear it with an empty text. This is cheap enough to call at every change."""
        self._activity = text

    def __enter__(self) -> ProgressReporter:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._finished.set()
        self._thread.join()

    def _print_periodically(self) -> None:
        last_printed = ""
        pause_s = self._quiet_s
        while not self._finished.wait(pause_s):
            pause_s = self._every_s
            activity = self._activity
            if activity and activity != last_printed:
                last_printed = activity
                print(activity, file=self._stream, flush=True)


@contextmanager
def interrupt_on_signals() -> Generator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl+C, so that a command cleans up when it is killed or loses its terminal."""
    # A signal that is ignored, as SIGHUP is under `nohup`, stays ignored.
    signals = [number for number in (signal.SIGTERM, HANG_UP) if signal.getsignal(number) is not signal.SIG_IGN]
    previous_handlers = {number: signal.signal(number, signal.default_int_handler) for number in signals}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)

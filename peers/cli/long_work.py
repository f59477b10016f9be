"""Helps commands that may take long: they report their work, and clean up when they are ended."""

import signal
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path

from swarm.events import RunEnded

FinalModel = Callable[[Path, RunEnded], tuple[Path, str]]
"""Exports the model of an ended run from a state folder, and returns its folder and a message. `app.py` supplies it."""

QUIET_S = 2.0
"""A command that ends earlier reports nothing."""
REPORT_INTERVAL_S = 10.0


class ProgressReporter:
    """Prints the current work on stderr: first after `quiet_s`, then at most every `every_s`. A context manager."""

    def __init__(self, quiet_s: float = QUIET_S, every_s: float = REPORT_INTERVAL_S) -> None:
        self._quiet_s = quiet_s
        self._every_s = every_s
        self._now = ""
        self._stream = sys.stderr  # the work may redirect it, to silence a library
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._keep_saying, daemon=True)

    def say(self, text: str) -> None:
        """Sets the current work. May be called as often as it changes. An empty text means none."""
        self._now = text

    def __enter__(self) -> "ProgressReporter":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def _keep_saying(self) -> None:
        said, pause_s = "", self._quiet_s
        while not self._over.wait(pause_s):
            pause_s = self._every_s
            if (now := self._now) not in (said, ""):
                said = now
                print(said, file=self._stream, flush=True)


@contextmanager
def interrupt_on_signals() -> Generator[None]:
    """Lets a command clean up as after Ctrl+C when it is told to end, or its terminal is closed."""

    heard = [each for each in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(each) is not signal.SIG_IGN]  # nohup
    before = {number: signal.signal(number, signal.default_int_handler) for number in heard}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)

"""Repeats in a plain log what a peer is waiting for, so that a long wait does not look like a hang.

A terminal needs no such lines, because its live display has running clocks.
"""

import threading
from collections.abc import Callable
from typing import Self

from peers.terminal.figures import format_duration
from swarm.clock import process_s

_MIN_INTERVAL_S = 5.0
_GROWTH = 1.3
"""Each line comes when the wait is this many times as long as at the last one, so a whole day adds about 35 lines."""
_TICK_S = 0.5


class WaitLog:
    """Prints the current wait with its duration, at growing intervals. As a context manager, it does so by itself."""

    def __init__(self, show: Callable[[str], None], clock: Callable[[], float] = process_s) -> None:
        self._show = show
        self._clock = clock
        self._lock = threading.Lock()
        self._has_ended = threading.Event()
        self._text = ""
        self._began_s = 0.0
        self._due_after_s = _MIN_INTERVAL_S

    def __enter__(self) -> Self:
        self._has_ended = threading.Event()
        threading.Thread(target=self._repeat_until, args=(self._has_ended,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.follow("")
        self._has_ended.set()

    def follow(self, text: str) -> None:
        """Set what the peer is waiting for, or "" if it is not waiting. A new text begins a new wait."""
        with self._lock:
            if text != self._text:
                self._text = text
                self._began_s = self._clock()
                self._due_after_s = _MIN_INTERVAL_S

    def print_if_due(self) -> None:
        with self._lock:
            waited_s = self._clock() - self._began_s
            if self._text and waited_s >= self._due_after_s:
                self._due_after_s = max(waited_s + _MIN_INTERVAL_S, _GROWTH * waited_s)
                self._show(f"{self._text} ({format_duration(waited_s)} so far)")

    def _repeat_until(self, has_ended: threading.Event) -> None:
        while not has_ended.wait(_TICK_S):
            self.print_if_due()

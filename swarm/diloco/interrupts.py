"""Handles Ctrl+C while a user's own loop takes part: the first asks for a clean end, a later one interrupts."""

import signal
import threading
from collections.abc import Callable
from types import FrameType


class Interrupts:
    """Handles Ctrl+C between `watch` and `release`, unless the program has a handler of its own."""

    def __init__(self, ask_to_end: Callable[[], bool]) -> None:
        """`ask_to_end` returns whether the loop will end by itself; if not, the first Ctrl+C interrupts at once."""
        self._ask_to_end = ask_to_end
        self._is_watching = False

    def watch(self) -> None:
        """Starts to watch, in the main thread only: no other thread gets signals. The program's own handler stays."""
        is_ours_to_set = signal.getsignal(signal.SIGINT) is signal.default_int_handler
        if is_ours_to_set and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGINT, self._take)
            self._is_watching = True

    def release(self) -> None:
        if self._is_watching:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            self._is_watching = False

    def _take(self, number: int, frame: FrameType | None) -> None:
        self.release()
        if not self._ask_to_end():
            raise KeyboardInterrupt

"""Counts and reports inner steps that were skipped because their loss or gradient was not finite."""

from collections.abc import Callable


class SkippedSteps:
    """Reports the first, second, fourth, eighth skipped step and so on, so that reports stay rare."""

    def __init__(self, say: Callable[[int, int], None]) -> None:
        """`say` is called with the number of skipped steps, and the number in a row."""
        self._say = say
        self._total = 0
        self._in_a_row = 0

    def see(self, *, was_made: bool) -> None:
        """Call it after each inner step."""
        if was_made:
            self._in_a_row = 0
            return
        self._total += 1
        self._in_a_row += 1
        if self._total & (self._total - 1) == 0:
            self._say(self._total, self._in_a_row)

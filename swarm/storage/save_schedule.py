"""Decides when a trainer saves its own large tensors, such as its optimizer's state."""

import math

_MAX_TIME_SHARE = 0.02
_RETRY_AFTER_S = 600.0
_FIRST_PAUSE_SHARE = 0.1
"""A trainer's first save waits for this share of `pause_s`, since the state of a few steps is not worth its bytes."""


class SaveSchedule:
    """Decides when the state is saved, so that saving takes at most a fiftieth of the time and spares the disk."""

    def __init__(self, pause_s: float, now_s: float, age_s: float = math.inf) -> None:
        """Schedule the first save.

        Args:
            pause_s: The minimum time between two saves, from `swarm.storage.write_budget`.
            age_s: The age of the saved state, so that the pause continues over a restart.
        """
        self._pause_s = pause_s
        self._next_s = now_s + max(_FIRST_PAUSE_SHARE * pause_s, pause_s - age_s)

    def is_due(self, now_s: float, *, is_last: bool = False) -> bool:
        """Return whether to save now. At the trainer's end (`is_last`), a save is due if there is a pause at all."""
        if is_last:
            return self._pause_s > 0
        return now_s >= self._next_s

    def note_saved(self, began_s: float, now_s: float) -> None:
        """Schedule the next save after one that took from `began_s` until now."""
        self._next_s = now_s + max(self._pause_s, (now_s - began_s) / _MAX_TIME_SHARE)

    def note_failed(self, now_s: float) -> None:
        """Schedule another try after the disk has refused a save."""
        self._next_s = now_s + _RETRY_AFTER_S

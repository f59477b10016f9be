"""A clock that moves only when a test sets it."""

from dataclasses import dataclass


@dataclass
class ManualClock:
    """Stands in for a function that returns the time in seconds."""

    now_s: float = 0.0

    def __call__(self) -> float:
        return self.now_s

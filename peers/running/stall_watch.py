"""Notices a trainer that has stopped making steps without an error, as one does in a dead GPU driver.

Processor time is no sign of life here, because CUDA spins while it waits for a card. So the watch follows the peer's
events. They cannot prove that a trainer hangs, which is why the result is only a warning.
"""

from enum import Enum, auto

from swarm import events
from swarm.node.lifecycle.driver_errors import reset_remedy

MIN_SILENCE_S = 600.0
_SILENT_STEPS = 5
"""A slow trainer may be silent for as long as this many of its steps take."""
_MAX_TICK_S = 5.0
"""A longer gap between two checks means that the whole peer was stopped, for example by Ctrl+Z."""


class _State(Enum):
    STEPPING = auto()
    AWAITING_ROUND = auto()
    UNWATCHED = auto()
    """The trainer has not begun, has a known reason to wait, or has been reported already."""


class StallWatch:
    """Pass it every event of a peer with `see`, and call `check` at least once a second."""

    def __init__(self) -> None:
        self._state = _State.UNWATCHED
        self._is_halted = False
        """The trainer of a halted peer may still report the step that it was making, and is silent afterwards."""
        self._is_resting = False
        self._silent_s = 0.0
        self._limit_s = MIN_SILENCE_S
        self._checked_s: float | None = None

    def see(self, event: events.AnyEvent) -> None:
        match event:
            case events.TrainingProgress():
                self._expect_steps()
                if event.step > 0 and event.tokens_per_s > 0:
                    step_s = event.tokens / event.step / event.tokens_per_s
                    self._limit_s = max(MIN_SILENCE_S, _SILENT_STEPS * step_s)
            case events.UpdateReady() if self._state is _State.STEPPING:
                self._state = _State.AWAITING_ROUND
            case events.RoundCommitted() if self._state is _State.AWAITING_ROUND:
                self._expect_steps()
            case events.Note(holds_up="trainer" | "files") | events.StateProgress():
                self._state = _State.UNWATCHED
            case events.PrivacyBudgetSpent() | events.RunEnded():
                self._state = _State.UNWATCHED
            case events.RunHalted() | events.HaltEnded():
                self._is_halted = isinstance(event, events.RunHalted)
                self._state = _State.UNWATCHED
            case events.RestBegan() | events.RestEnded():
                self._is_resting = isinstance(event, events.RestBegan)
                self._state = _State.UNWATCHED
            case _:
                pass

    def check(self, now_s: float) -> events.Note | None:
        """Return a warning, once for each stall, if the trainer has been silent for too long."""
        if self._checked_s is not None:
            self._silent_s += min(now_s - self._checked_s, _MAX_TICK_S)
        self._checked_s = now_s
        expects_steps = self._state is _State.STEPPING and not (self._is_halted or self._is_resting)
        if not expects_steps or self._silent_s < self._limit_s:
            return None
        self._state = _State.UNWATCHED
        text = (
            f"the trainer has made no step for {self._silent_s / 60:.0f} minutes. Its GPU's driver may have stopped "
            f"working, as it can after a suspend. If so, stop this peer, then {reset_remedy()}"
        )
        return events.Note(text=text, is_warning=True, holds_up="trainer")

    def _expect_steps(self) -> None:
        self._state = _State.STEPPING
        self._silent_s = 0.0

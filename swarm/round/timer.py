"""Tells when the updates of the open round are due, in runs whose rounds go by the clock.

    due = the time of the last roster with updates + training.round_seconds

Every peer of that roster has seen it within moments, so no wall clocks are compared. Other peers ask the leader.
"""

from swarm.chain.run import Run
from swarm.clock import monotonic_s

_QUIET = 0.2
"""The least share of `round_seconds` after a commit. Late peers catch up then, even if the all-reduce took longer."""
_POLLS_A_ROUND = 20
_SHORTEST_POLL_S, _LONGEST_POLL_S = 0.5, 15.0


def poll_s(run: Run) -> float:
    """Seconds between two questions to the leader."""
    return min(max(run.charter.training.round_seconds / _POLLS_A_ROUND, _SHORTEST_POLL_S), _LONGEST_POLL_S)


def grace_s(run: Run) -> float:
    """How long a round waits for an update that is due. A slower machine gives its update to a later round."""
    return max(poll_s(run), run.charter.deadlines.floor_s + run.pass_s)


class Timer:
    """One peer's time of the next roster with updates."""

    def __init__(self, round_seconds: float, roster_s: float | None = None) -> None:
        """Without `roster_s`, the time of the last such roster, the round is due in `round_seconds` at the latest."""
        now_s = monotonic_s()
        self.is_known = roster_s is not None
        self._due_s = max((now_s if roster_s is None else roster_s) + round_seconds, now_s + _QUIET * round_seconds)

    @property
    def left_s(self) -> float:
        return max(0.0, self._due_s - monotonic_s())

    def told(self, left_s: float) -> None:
        """Takes another peer's time, if it is earlier: no peer can put rounds off."""
        self.is_known = True
        if 0 <= left_s < self.left_s:
            self._due_s = monotonic_s() + left_s

"""Measures the time from a command to its peer's first counted contribution, from the node's own events.

The parts follow one another and add up. Work beside them shows only where the node waits for it: the trainer imports
while the node finds the swarm. Does no I/O.
"""

from collections.abc import Callable

from swarm import events

_PARTS = ("imports", "daemon", "charter", "directory", "state", "steps", "round")


class Startup:
    """One start, from `began_s` on `clock` to the first `RoundCommitted` that counts this peer."""

    def __init__(self, began_s: float, clock: Callable[[], float]) -> None:
        """Call it when the node has imported what it needs."""
        self._clock = clock
        self._began_s = self._lap_s = began_s
        self._peer = ""
        self._parts_s: dict[str, float] = {}
        self.trainer_imports_s = 0.0
        """As the built-in trainer reports it; 0 for a user's own script."""
        self._end("imports")

    def reached(self) -> None:
        """Notes that the daemon runs and is connected to a peer to join through."""
        self._end("daemon")

    def see(self, event: events.AnyEvent) -> events.FirstCounted | None:
        """Takes every event of the node in order. Returns an event once, after the first counted contribution."""
        match event:
            case events.CharterReady():
                self._end("charter")
            case events.NodeStarted():
                self._peer = event.peer
                self._end("directory")
            case events.StateReady():
                self._end("state")
            case events.UpdateReady() if "steps" not in self._parts_s:
                self._end("steps")
            case events.RoundCommitted() if self._peer in event.trained and "round" not in self._parts_s:
                self._end("round")
                return events.FirstCounted(
                    round=event.round,
                    seconds=self._lap_s - self._began_s,
                    trainer_imports_s=self.trainer_imports_s,
                    **{f"{part}_s": self._parts_s.get(part, 0.0) for part in _PARTS},
                )
            case _:
                pass
        return None

    def _end(self, part: str) -> None:
        now_s = self._clock()
        self._parts_s[part] = now_s - self._lap_s
        self._lap_s = now_s

"""Measures how long a peer takes from the user's command to its first counted update, and where that time goes.

The node's events divide the time into consecutive parts, which add up to the total. Work that happens in parallel, such
as the trainer's imports while the node finds the swarm, shows only where the node has to wait for it.
"""

from collections.abc import Callable

from swarm import events

_PARTS = ("imports", "daemon", "charter", "directory", "state", "steps", "round")
"""The parts in order. "directory" is joining the DHT, "state" is obtaining the model, and "steps" is training."""


class Startup:
    """A stopwatch that runs from `began_s` on `clock` until the first `RoundCommitted` that counts this peer."""

    def __init__(self, began_s: float, clock: Callable[[], float]) -> None:
        """Record the first part. Create this as soon as the node has finished its imports."""
        self._clock = clock
        self._began_s = began_s
        self._part_began_s = began_s
        self._peer = ""
        self._parts_s: dict[str, float] = {}
        self.trainer_imports_s = 0.0
        """The time that the built-in trainer reports for its imports, or 0 for a user's own script."""
        self._end_part("imports")

    def reached(self) -> None:
        """Note that the daemon is running and has connected to a peer to join through."""
        self._end_part("daemon")

    def see(self, event: events.AnyEvent) -> events.FirstCounted | None:
        """Process the node's next event, and return the result once, when this peer's first update has counted."""
        match event:
            case events.CharterReady():
                self._end_part("charter")
            case events.NodeStarted():
                self._peer = event.peer
                self._end_part("directory")
            case events.StateReady():
                self._end_part("state")
            case events.UpdateReady() if "steps" not in self._parts_s:
                self._end_part("steps")
            case events.RoundCommitted() if self._peer in event.trained and "round" not in self._parts_s:
                self._end_part("round")
                return events.FirstCounted(
                    round=event.round,
                    seconds=self._part_began_s - self._began_s,
                    trainer_imports_s=self.trainer_imports_s,
                    **{f"{part}_s": self._parts_s.get(part, 0.0) for part in _PARTS},
                )
            case _:
                pass
        return None

    def _end_part(self, part: str) -> None:
        now_s = self._clock()
        self._parts_s[part] = now_s - self._part_began_s
        self._part_began_s = now_s

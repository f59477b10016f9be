"""The watched facts of a swarm, and a signal that tells the view when they change."""

from swarm.clock import WallClock
from swarm.net.tasks import Signal
from swarm.telemetry.facts import Facts, apply
from swarm.telemetry.seen import Logged, Seen
from swarm.telemetry.view import SILENT_AFTER_S, View, view


class Scene:
    """One watched swarm. `take` receives everything that a source sees."""

    def __init__(self, wall_clock: WallClock, *, is_replay: bool = False) -> None:
        """`is_replay`: the facts come from logs. If their run is over, the time of the last line counts as now."""
        self._wall_clock = wall_clock
        self._is_replay = is_replay
        self._last_at = 0.0
        self._facts = Facts()
        self.changed = Signal()
        self.version = 0
        """Grows by one with every new fact."""

    def take(self, seen: Seen) -> None:
        if isinstance(seen, Logged):
            self._last_at = max(self._last_at, seen.at)
        self._facts = apply(self._facts, seen)
        self.version += 1
        self.changed.fire()

    @property
    def view(self) -> View:
        now_s = self._wall_clock()
        is_over = self._is_replay and now_s - self._last_at > SILENT_AFTER_S
        return view(self._facts, self._last_at if is_over and self._last_at else now_s)

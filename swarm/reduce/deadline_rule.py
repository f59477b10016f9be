"""Defines `DeadlineRule`, which says how peers wait for each other under deadlines that grow with the model's size.

Such deadlines can be long, so peers do not rely on them to notice a dead peer, and probe it instead (`silence.py`).
"""

from collections.abc import Callable

from msgspec.structs import replace

from swarm.chain.run import Run
from swarm.charter.manifest import Deadlines
from swarm.reduce.silence import Awaited, SilenceDetector


class DeadlineRule:
    """The waiting in a run whose charter names its slowest link. `deadline_factory.py` creates it."""

    max_stall_s = 5.0
    """How long a lane may wait for another lane that is not moving."""
    missed_heartbeats = 30
    """When a leader counts as silent. Heartbeats share a link with updates, which a new attempt would send again."""

    def __init__(self, run: Run) -> None:
        self._run = run

    @property
    def send_timeout_s(self) -> float | None:
        """How long sending a frame may take. A live peer may read nothing for minutes, while it is busy or waits."""
        return None

    @property
    def slowest_bps(self) -> int:
        """The rate of the slowest link that may have to pass a long message on."""
        return self._run.charter.deadlines.slowest_bps

    def deadlines(self, vectors: float, passes: int) -> Deadlines:
        """Return the deadlines of a phase in which a link carries so many vectors, and a peer passes over its state.

        The floor grows too, because one slow machine may finish a whole pass over the state later than the others.
        """
        run = self._run
        stated = run.charter.deadlines
        extra_s = vectors * run.vector_transfer_s + passes * run.state_pass_s
        return replace(stated, floor_s=stated.floor_s + run.state_pass_s, ceiling_s=stated.ceiling_s + extra_s)

    def first_transfer_s(self, deadlines: Deadlines) -> float:
        """Return the time to allow for the bytes of a peer's first all-reduce, which has these deadlines."""
        return deadlines.ceiling_s - self._run.charter.deadlines.ceiling_s

    async def watch(self, detector: SilenceDetector, awaited: Awaited) -> None:
        """Probe the peers for which an all-reduce waits, until cancelled."""
        await detector.watch(awaited, self._run.min_heartbeat_s)

    def gives_up_on_sender(self, owes_parts: Callable[[], bool]) -> bool:
        """Return whether an owner stops waiting for a sender that has finished a lane. Probes show if it is dead."""
        return False

"""A stand-in for a running peer, for tests of the schedule that starts and stops peers."""

import threading
from pathlib import Path
from typing import NamedTuple

WAIT_LIMIT_S = 20.0
"""How long a test waits for another thread before it fails."""


class StopTimeouts(NamedTuple):
    """The seconds after which a stopping peer kills its trainer and its node. None means no limit."""

    trainer_s: float | None
    node_s: float | None


class StandInPeer:
    """Runs until `may_end` is set, and records the requests to stop.

    Args:
        ends_when_stopped: If false, it keeps running after a request, like a voter that is handing its vote over.
    """

    exported: Path | None = None
    is_machine_free = False
    kept_checkpoint: object = None

    def __init__(self, *, ends_when_stopped: bool) -> None:
        self._ends_when_stopped = ends_when_stopped
        self.has_begun = threading.Event()
        self.may_end = threading.Event()
        self.stop_limits_s: list[float | None] = []
        """For each call of `stop`, the time that it gave the trainer. None means no limit."""
        self.stop_timeouts: list[StopTimeouts] = []
        """The calls of `set_stop_timeouts`, which limits a stop without asking for one."""

    def run(self) -> None:
        self.has_begun.set()
        assert self.may_end.wait(3 * WAIT_LIMIT_S)

    def stop(self, trainer_limit_s: float | None = None) -> None:
        self.stop_limits_s.append(trainer_limit_s)
        if self._ends_when_stopped:
            self.may_end.set()

    def set_stop_timeouts(self, trainer_limit_s: float | None, node_limit_s: float | None = None) -> None:
        self.stop_timeouts.append(StopTimeouts(trainer_limit_s, node_limit_s))

"""Implements the deadlines of charters that name no slowest link, which are the same for every model."""

import math
from collections.abc import Callable

from swarm.charter.manifest import Deadlines
from swarm.net import audited
from swarm.reduce.deadline_rule import DeadlineRule
from swarm.reduce.silence import Awaited, SilenceDetector

_FIRST_ROUND_BYTES_PER_S = 500_000.0


class FixedDeadlines(DeadlineRule):
    """The `DeadlineRule` under which only a broken stream or a timeout reveals a dead peer."""

    max_stall_s = math.inf
    missed_heartbeats = 8

    @property
    def send_timeout_s(self) -> float | None:
        return audited.SEND_LIMIT_S

    @property
    def slowest_bps(self) -> int:
        return 10_000_000

    def deadlines(self, vectors: float, passes: int) -> Deadlines:
        return self._run.charter.deadlines

    def first_transfer_s(self, deadlines: Deadlines) -> float:
        return 2 * self._run.encoded_bytes_total / _FIRST_ROUND_BYTES_PER_S

    async def watch(self, detector: SilenceDetector, awaited: Awaited) -> None:
        return

    def gives_up_on_sender(self, owes_parts: Callable[[], bool]) -> bool:
        return owes_parts()

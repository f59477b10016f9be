"""Carries out a group's agreement on dropouts (`dropouts.py`): it exchanges the messages, and keeps the deadlines.

Reports and decisions are never passed on, and the lanes that carry them are authenticated, so they need no
signatures. Peers are identified by their indices in the roster.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.secure.dropouts import Decision, Dropouts, Report

Message = wire.PartsReport | wire.PeersMissing


@dataclass(kw_only=True, eq=False)
class Coordination:
    """One peer's side of its group's agreement on dropouts, from `start` until the list is final."""

    dropouts: Dropouts
    index: int
    peers: frozenset[int]
    """All peers of the group, with or without an update."""
    sum_id: bytes
    send: Callable[[Message], None]
    on_decision: Callable[[Decision], None]
    """Called whenever more peers are declared missing, and when their list becomes final."""
    on_stalled: Callable[[], None]
    """Called if no coordinator is left, or this peer coordinates and cannot decide in time."""

    def __post_init__(self) -> None:
        self._limits_s: tuple[float, float] | None = None
        """The deadline for parts and the time for an answer. It is None before `start` and after `close`."""
        self._sent_report: Report | None = None
        self._decision = Decision()
        """The last decision that `on_decision` was called with."""
        self._timer: asyncio.Task[None] | None = None

    def start(self, parts_limit_s: float, answer_limit_s: float) -> None:
        """Begin to wait for parts, and act on whatever has arrived already."""
        self._limits_s = parts_limit_s, answer_limit_s
        self._restart_timer()
        self._review()

    def close(self) -> None:
        """Stop deciding and reporting."""
        self._limits_s = None
        self._restart_timer()

    def note_part(self, sender: int, chunk: int) -> None:
        """Note that this peer has added a sender's part to a chunk's sum."""
        self.dropouts.note_part(sender, chunk)
        if self.dropouts.has_parts_of(sender):
            self._review()

    def note_lost(self, index: int) -> None:
        """Note that this peer has given up on another one of its group."""
        self.dropouts.note_lost({index})
        self._review()

    def receive(self, author: int, message: Message) -> None:
        """Act on a message about this sum.

        Raises:
            ProtocolError: The message names peers of another group, or its author may not send it.
        """
        missing = self._read_indices(message.missing)
        if isinstance(message, wire.PartsReport):
            lost = self._read_indices(message.lost) - {author}
            self.dropouts.note_report(author, Report(missing, lost, message.has_all_parts))
            # A peer that does not hear the coordinator must leave too, or other groups would not turn to its heirs.
            if self.dropouts.is_reported_missing:
                self.on_decision(Decision(frozenset({self.index})))
        elif author in self.dropouts.coordinators:
            self.dropouts.note_decision(author, Decision(missing, message.is_final))
        else:
            raise ProtocolError("a list of dropouts from a peer that does not coordinate its group")
        self._review()

    def _read_indices(self, indices: Sequence[int]) -> frozenset[int]:
        if len(indices) > len(self.peers) or not self.peers.issuperset(indices):
            raise ProtocolError("a list of dropouts with peers from another group")
        return frozenset(indices)

    def _review(self, *, is_overdue: bool = False) -> None:
        if self._limits_s is None:
            return
        dropouts = self.dropouts
        dropouts.review(is_overdue=is_overdue)
        decision = dropouts.decision
        missing = tuple(sorted(decision.missing))

        report = dropouts.report
        if report != self._sent_report and not decision.is_final:
            self._sent_report = report
            self.send(wire.PartsReport(self.sum_id, missing, tuple(sorted(report.lost)), report.has_all_parts))

        if decision != self._decision:
            self._decision = decision
            if dropouts.coordinator == self.index:
                self.send(wire.PeersMissing(self.sum_id, missing, decision.is_final))
            if decision.is_final:
                self.close()
            else:
                self._restart_timer()  # the chunks of a missing owner are only now sent to its heirs
            self.on_decision(decision)
        if dropouts.coordinator is None and not decision.is_final:
            self.on_stalled()

    def _restart_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._limits_s is not None:
            self._timer = asyncio.create_task(self._keep_deadlines(*self._limits_s))

    async def _keep_deadlines(self, parts_limit_s: float, answer_limit_s: float) -> None:
        """Give up on late senders, then let the coordinator decide on the reports, and then turn to the next."""
        await asyncio.sleep(parts_limit_s)
        self.dropouts.note_lost(self.dropouts.late_senders)
        self._review()

        # Any decision restarts this timer, and so cancels this task.
        while True:
            await asyncio.sleep(answer_limit_s)
            self._review(is_overdue=True)

            await asyncio.sleep(answer_limit_s)
            coordinator = self.dropouts.coordinator
            if coordinator is None or coordinator == self.index:
                self.on_stalled()
                return
            self.note_lost(coordinator)

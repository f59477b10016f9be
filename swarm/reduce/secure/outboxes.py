"""Queues the statements of a secure sum for the lanes that are to carry them.

A *lane* is a stream between a sender of parts and an owner. Not all pairs of peers have one, so acknowledgements and
self-masks are signed, and the group's coordinator passes them on. A lane that opens late gets all statements so far.

Peers are identified by their indices in the roster.
"""

import asyncio

from swarm.net import wire
from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure.coordination import Message
from swarm.reduce.secure.dropouts import Dropouts

Statement = wire.KeptIs | wire.AllKeptIs | wire.SelfMaskIs | Message
"""A receipt, an acknowledgement, a self-mask or a message about dropouts, which a lane carries in either direction."""
Outbox = asyncio.Queue[Statement]


class Outboxes:
    """The queues of one peer's lanes in one attempt.

    Args:
        dropouts: This peer's view of who coordinates its group, or None if there is no coordinator.
    """

    def __init__(self, plan: ReducePlan, index: int, dropouts: Dropouts | None) -> None:
        self._plan = plan
        self._index = index
        self._dropouts = dropouts
        self._history: list[tuple[int, Statement]] = []
        """The statements so far, each with its author."""
        self._recipients: dict[Outbox, int] = {}
        """The queue of each open lane, with the peer at its other end."""

    def open(self, recipient: int) -> Outbox:
        """Return the queue for a new lane, which gets the statements so far and then each new one."""
        outbox = Outbox()
        self._recipients[outbox] = recipient
        for author, statement in self._history:
            if self._is_for(recipient, author, statement):
                outbox.put_nowait(statement)
        return outbox

    def close(self, outbox: Outbox) -> None:
        """Stop queueing statements for a lane that has ended."""
        self._recipients.pop(outbox, None)

    def broadcast(self, author: int, statement: Statement) -> None:
        """Queue this peer's own statement, or another's verified one, for all peers that should get it from here."""
        self._history.append((author, statement))
        for outbox, recipient in self._recipients.items():
            if self._is_for(recipient, author, statement):
                outbox.put_nowait(statement)

    def _is_for(self, recipient: int, author: int, statement: Statement) -> bool:
        return recipient != author and self._passes_on(recipient, author, statement)

    def _passes_on(self, recipient: int, author: int, statement: Statement) -> bool:
        assert self._dropouts is not None, "a peer without a masking group accepts and makes no statement"
        if isinstance(statement, wire.PartsReport):
            return recipient in self._dropouts.coordinators or recipient in statement.missing
        return recipient in self._plan.neighbours(author) and self._index in (author, self._dropouts.coordinator)

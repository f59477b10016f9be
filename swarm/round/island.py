"""Tells whether this peer can reach a quorum, from the electors that answer after a failed attempt.

Without a quorum a peer is on an island. It commits nothing and reports the missing electors once. If the charter allows
it, its trainer goes on locally until a round commits here or the peer has caught up. Electors that cannot be dialled
count as answering while they announce themselves. Before the first question all electors count as present.
"""

from collections.abc import Set
from dataclasses import dataclass, field

from swarm.chain.electorate import Electorate
from swarm.identity.peer_id import PeerId


@dataclass
class Island:
    """The electors that answer, or do not, in one open round."""

    silent: set[PeerId] = field(default_factory=set[PeerId])
    """Electors that did not answer the last question, or that cannot be dialled and announce nothing."""
    is_said: bool = False
    updates: int = 0
    """Times that the trainer was sent on without a result."""

    def learn(self, asked: Set[PeerId], answered: Set[PeerId]) -> None:
        self.silent |= asked
        self.silent -= answered

    def missing(self, electorate: Electorate) -> frozenset[PeerId]:
        """The silent electors, if the others are no quorum; empty otherwise, and where fewer may go on."""
        there = electorate.voters - self.silent
        if electorate.may_thin or electorate.has_quorum(there):
            return frozenset()
        return electorate.voters - there

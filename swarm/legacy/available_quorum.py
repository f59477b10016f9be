"""Implements the voting rule of the deprecated quorum `available`, under which any voters that are present continue.

If a roster lacks a quorum, a majority of its own voters decides. Both sides of a partition can therefore commit, and
the chain forks until `heavier_chains.py` picks one side.
"""

from collections.abc import Iterable, Mapping, Set

from swarm.chain.voting.crashes import ToleratesCrashes
from swarm.chain.voting.rule import ReadValue, highest
from swarm.identity.peer_id import PeerId
from swarm.net import wire


class AvailableQuorum(ToleratesCrashes):
    """The `VotingRule` that lets a minority decide."""

    def may_continue(self, present: Iterable[PeerId]) -> bool:
        return True

    def has_enough_promises(self, promised: Set[PeerId], awaited: Set[PeerId]) -> bool:
        return self.has_quorum(promised) or awaited <= promised

    def may_close(self, roster: Iterable[PeerId]) -> bool:
        return not self.peers.isdisjoint(roster)

    def decides(self, votes: Iterable[PeerId], roster: Iterable[PeerId]) -> bool:
        voters_in_roster = self.peers.intersection(roster)
        if self.has_quorum(voters_in_roster):
            return self.has_quorum(votes)
        return self.vote_weights.is_majority(voters_in_roster.intersection(votes), voters_in_roster)

    def certificate_signers(self, peers: Iterable[PeerId]) -> list[PeerId]:
        return [peer for peer in peers if peer in self.peers]  # such a run has no witnesses

    def vote_to_propose_again(
        self, votes: Mapping[PeerId, wire.Accepted], present: Set[PeerId], witnesses: Set[PeerId], read: ReadValue
    ) -> wire.Accepted | None:
        # A minority may have decided any value, so no promises prove that one is undecided.
        vote = highest(votes.values())
        # Those that are present do not wait for the rest of the value's roster, because if that has decided the value,
        # it is on a chain of its own.
        if vote is None or not self.decides(present, read(vote.value).roster):
            return None
        return vote

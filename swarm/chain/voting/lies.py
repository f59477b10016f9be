"""Implements the voting rule that tolerates members which lie (`quorum.faults`).

With f faulty members among N votes, a quorum has more than (N + f) / 2 of them, and three more things change:

- A vote counts only with a quorum's endorsements of its value (`swarm.chain.endorsements`), so nobody can invent one.
- A claim counts only once voters with more than f votes make it, because one of them is then honest.
- A faulty member can issue passports at will, so a member answers for all its peers.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.voting.rule import ReadValue, VotingRule, highest
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

MAX_PEERS_PER_MEMBER = 64
"""A member has at most this many peers in a round, so that it cannot fill the roster."""


class ToleratesLies(VotingRule):
    """The `VotingRule` of voters that tolerate at least one faulty member."""

    # --- values and votes ---------------------------------------------------------------------------------------------

    def vote_to_propose_again(
        self, votes: Mapping[PeerId, wire.Accepted], present: Set[PeerId], witnesses: Set[PeerId], read: ReadValue
    ) -> wire.Accepted | None:
        return highest(votes.values())  # its endorsements unlock every voter that has reported a lower one

    def check_endorsements[T](self, endorsements: Sequence[wire.Sealed], verify: Callable[[], T]) -> T:
        return verify()

    def check_value_size(self, size_bytes: int) -> None:
        # Voters are locked on a value, so it must still fit into a message when endorsements or votes are added to it.
        if size_bytes > wire.MAX_CONTROL_BYTES // 2:
            raise ProtocolError(f"a value of {size_bytes} bytes, which leaves no room for its votes")

    def is_checked_by_others(self, roster: Iterable[PeerId]) -> bool:
        # Every quorum has an honest voter inside the roster, unless that was closed with the help of witnesses, which
        # recompute nothing.
        return self.has_quorum(roster)

    def possible_holders(self, roster: Roster) -> frozenset[PeerId]:
        return self.peers

    def convincing_holders(self, signers: Set[PeerId], roster: Roster, ballot: wire.Ballot) -> list[PeerId]:
        holders = self.possible_holders(roster) & signers
        return sorted(holders) if self.believes(holders) else []

    # --- progress -----------------------------------------------------------------------------------------------------

    def believes(self, claimants: Iterable[PeerId]) -> bool:
        return self.vote_weights.count(claimants) > self.faults

    def may_leave(self, attempt: int, arrived: Iterable[PeerId]) -> bool:
        # Nobody would follow a lone voter, and its promise would keep it from returning. So it moves on only once a
        # quorum has reached its attempt, which is enough for all honest voters to follow there.
        return attempt <= 1 or self.has_quorum(arrived)

    def voters_to_poll(self, leaders: Iterable[PeerId], *, needs_news: bool) -> list[PeerId]:
        return sorted(leaders) + sorted(self.witnesses)  # the leader's word alone moves nobody

    def unpolled(self, undialable: frozenset[PeerId]) -> frozenset[PeerId]:
        return frozenset()  # a peer must learn the attempts of a quorum

    @property
    def record_recipients(self) -> frozenset[PeerId]:
        return self.peers | self.witnesses

    # --- members ------------------------------------------------------------------------------------------------------

    def trusts(self, member: str) -> bool:
        return False

    def may_all_lie(self, members: Collection[str]) -> bool:
        return len(members) <= self.faults

    @property
    def answerable_members(self) -> Mapping[PeerId, str]:
        return dict(self.members)

    def has_room_for(self, member: str, peers: Iterable[PeerId]) -> bool:
        if member == OPEN_MEMBER:
            return True
        distinct = set(peers)
        return len(distinct) <= MAX_PEERS_PER_MEMBER or distinct <= self.peers  # voters are always welcome

    def avoided_owners(self, roster: Roster, refused: frozenset[PeerId]) -> frozenset[PeerId]:
        if not refused:
            return refused

        # A faulty member would bring another peer to each attempt. So all the peers of a refused owner's member are
        # avoided, and also newcomers, whose predecessors may have left no trace.
        member_of = dict(self.members) | {entry.peer: entry.member for entry in roster.participants}
        refused_members = {member_of[peer] for peer in refused if peer in member_of} - {OPEN_MEMBER}
        siblings = {entry.peer for entry in roster.participants if entry.member in refused_members}
        newcomers = set(roster.peers) - self.peers
        return refused | ((siblings | newcomers) - {roster.ballot.leader})

    def peers_to_leave_out(
        self, followers: Sequence[Participant], failing: Sequence[Participant], attempt: int
    ) -> list[PeerId]:
        # An owner that stays connected and sends no results can empty most means, because its heirs start too late.
        # The owners that pass its results on then seem to fail too, so attempts do without the failing members in turn.
        members = sorted({entry.member for entry in failing})
        if not members:
            return []
        member = members[attempt % len(members)]
        blamed = failing if member == OPEN_MEMBER else followers  # volunteers do not answer for each other
        return [entry.peer for entry in blamed if entry.member == member]

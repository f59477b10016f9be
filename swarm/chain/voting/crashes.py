"""Implements the voting rule that tolerates crashes, which is that of Paxos.

Voters may stop at any moment, but do not lie. So a majority of the votes decides, leaders are trusted to propose a
decided value again, and any peer's word about its progress counts. The voters may be all members, or a committee.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.voting.rule import ReadValue, VotingRule, highest
from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire


class ToleratesCrashes(VotingRule):
    """The `VotingRule` of voters that tolerate no faulty member."""

    # --- values and votes ---------------------------------------------------------------------------------------------

    def vote_to_propose_again(
        self, votes: Mapping[PeerId, wire.Accepted], present: Set[PeerId], witnesses: Set[PeerId], read: ReadValue
    ) -> wire.Accepted | None:
        def is_void(value: bytes) -> bool:
            return read(value).is_unwanted and not self.may_be_decided(value, votes, present | witnesses)

        return highest(vote for vote in votes.values() if not is_void(vote.value))

    def may_be_decided(self, value: bytes, votes: Mapping[PeerId, wire.Accepted], promised: Set[PeerId]) -> bool:
        """Return whether a quorum can have voted for `value` in an earlier ballot.

        Every ballot proposes a decided value again, so after a decision every later vote is for that value too. A peer
        that has promised, and whose highest vote is not for the value, was therefore not in the deciding quorum. The
        value may be decided only if all the other voters together form a quorum.

        Args:
            votes: The highest vote of each peer in `promised` that has voted.
            promised: The peers that have promised the current ballot.
        """
        against = {peer for peer in promised if peer not in votes or votes[peer].value != value}
        return self.has_quorum((self.peers | self.witnesses) - against)

    def check_endorsements(self, endorsements: Sequence[wire.Sealed], verify: Callable[[], object]) -> None:
        if endorsements:
            raise ProtocolError("endorsements, in a round that has none")

    def check_value_size(self, size_bytes: int) -> None:
        """Accept any value that has fitted into a message."""

    def is_checked_by_others(self, roster: Iterable[PeerId]) -> bool:
        return True

    def possible_holders(self, roster: Roster) -> frozenset[PeerId]:
        return frozenset(roster.peers)

    def convincing_holders(self, signers: Set[PeerId], roster: Roster, ballot: wire.Ballot) -> list[PeerId]:
        # When a value is proposed again, members are missing, and no other value may replace it.
        if roster.ballot < ballot and ballot.leader in signers:
            return [ballot.leader]
        holders = self.possible_holders(roster) & signers
        return sorted(holders) if roster.vote_weights.is_majority(holders) else []

    # --- progress -----------------------------------------------------------------------------------------------------

    def believes(self, claimants: Iterable[PeerId]) -> bool:
        return True

    def may_leave(self, attempt: int, arrived: Iterable[PeerId]) -> bool:
        return True

    def voters_to_poll(self, leaders: Iterable[PeerId], *, needs_news: bool) -> list[PeerId]:
        return sorted(leaders) if needs_news else []

    def unpolled(self, undialable: frozenset[PeerId]) -> frozenset[PeerId]:
        return undialable

    @property
    def record_recipients(self) -> frozenset[PeerId]:
        return self.peers  # a witness gets its records from leaders

    # --- members ------------------------------------------------------------------------------------------------------

    def trusts(self, member: str) -> bool:
        return member != OPEN_MEMBER

    def may_all_lie(self, members: Collection[str]) -> bool:
        return False

    @property
    def answerable_members(self) -> Mapping[PeerId, str]:
        return {}

    def has_room_for(self, member: str, peers: Iterable[PeerId]) -> bool:
        return True

    def avoided_owners(self, roster: Roster, refused: frozenset[PeerId]) -> frozenset[PeerId]:
        return refused

    def peers_to_leave_out(
        self, followers: Sequence[Participant], failing: Sequence[Participant], attempt: int
    ) -> list[PeerId]:
        return []

"""Defines `VotingRule`, which says when a round's voters have decided, and how far any of them is trusted.

A rule is pure. It sends and stores nothing, and every peer derives the same one from the last record.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from typing import NamedTuple

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.vote_weights import VoteWeights
from swarm.identity.peer_id import PeerId
from swarm.net import wire


class VotedValue(NamedTuple):
    """What a leader knows about a value that got votes in an earlier attempt."""

    roster: Sequence[PeerId]
    is_unwanted: bool
    """Whether a new value would be better, provided that this one is not decided."""


ReadValue = Callable[[bytes], VotedValue]


def highest(accepted: Iterable[wire.Accepted]) -> wire.Accepted | None:
    """Return the vote with the highest ballot, whose value a leader with a quorum of promises must propose again."""
    return max(accepted, key=lambda vote: vote.ballot, default=None)


@dataclass(frozen=True, eq=False)
class VotingRule(ABC):
    """The voting rule of one round's voters. The fields are those of their `VoterSet`."""

    peers: frozenset[PeerId]
    witnesses: frozenset[PeerId]
    members: frozenset[tuple[PeerId, str]]
    vote_weights: VoteWeights
    faults: int

    # --- quorums ------------------------------------------------------------------------------------------------------
    # Any two quorums share an honest voter, so chains cannot fork. Only a legacy rule overrides these methods.

    def has_quorum(self, peers: Iterable[PeerId]) -> bool:
        """Return whether `peers` have more than (N + `faults`) / 2 of the N votes."""
        return self.vote_weights.is_quorum(peers, self.faults)

    def may_continue(self, present: Iterable[PeerId]) -> bool:
        """Return whether rounds can still commit if only these voters are present."""
        return self.has_quorum(present)

    def has_enough_promises(self, promised: Set[PeerId], awaited: Set[PeerId]) -> bool:
        """Return whether a leader may close its roster, given the voters from which it still hopes for a promise."""
        return self.has_quorum(promised)

    def may_close(self, roster: Iterable[PeerId]) -> bool:
        """Return whether these peers are enough for a roster. Witnesses never join one, so they count as present."""
        return self.has_quorum(self.witnesses.union(roster))

    def decides(self, votes: Iterable[PeerId], roster: Iterable[PeerId]) -> bool:
        """Return whether the votes of these peers commit a value with this roster."""
        return self.has_quorum(votes)

    def certificate_signers(self, peers: Iterable[PeerId]) -> list[PeerId]:
        """Return the first voters among `peers` that form a quorum, or all the voters among them if there is none."""
        needed = self.vote_weights.quorum_parts(self.faults)
        signers: list[PeerId] = []
        weight = 0
        for peer in peers:
            if weight >= needed:
                break
            if peer in self.peers or peer in self.witnesses:
                signers.append(peer)
                weight += self.vote_weights.shares[peer]
        return signers

    # --- values and votes ---------------------------------------------------------------------------------------------

    @abstractmethod
    def vote_to_propose_again(
        self, votes: Mapping[PeerId, wire.Accepted], present: Set[PeerId], witnesses: Set[PeerId], read: ReadValue
    ) -> wire.Accepted | None:
        """Return the earlier vote whose value a leader must propose again, or None if it may make a new value.

        Args:
            votes: The highest vote of each voter that has promised the leader's ballot.
            present: The leader and its followers.
            witnesses: The witnesses that have promised.
        """

    @abstractmethod
    def check_endorsements[T](self, endorsements: Sequence[wire.Sealed], verify: Callable[[], T]) -> T | None:
        """Return `verify()` if the rule demands endorsements. Otherwise raise `ProtocolError` if there are any."""

    @abstractmethod
    def check_value_size(self, size_bytes: int) -> None:
        """Raise `ProtocolError` if a value is too long to be voted on."""

    @abstractmethod
    def is_checked_by_others(self, roster: Iterable[PeerId]) -> bool:
        """Return whether a voter outside this roster may rely on those inside it to check its means."""

    @abstractmethod
    def possible_holders(self, roster: Roster) -> frozenset[PeerId]:
        """Return the peers whose signature tells a witness that they hold the results of a value with this roster."""

    @abstractmethod
    def convincing_holders(self, signers: Set[PeerId], roster: Roster, ballot: wire.Ballot) -> list[PeerId]:
        """Return the signers that convince a witness that a value's results are stored, or none if they are too few."""

    # --- progress -----------------------------------------------------------------------------------------------------
    # No signature proves which round or attempt a peer is in, so these methods weigh mere claims.

    @abstractmethod
    def believes(self, claimants: Iterable[PeerId]) -> bool:
        """Return whether to act on a claim that these voters have made, and possibly other peers too."""

    @abstractmethod
    def may_leave(self, attempt: int, arrived: Iterable[PeerId]) -> bool:
        """Return whether a voter may move on from a failed attempt, which these peers are known to have reached."""

    @abstractmethod
    def voters_to_poll(self, leaders: Iterable[PeerId], *, needs_news: bool) -> list[PeerId]:
        """Return the voters that a peer polls besides its leader. It `needs_news` if it votes or has no leader."""

    @abstractmethod
    def unpolled(self, undialable: frozenset[PeerId]) -> frozenset[PeerId]:
        """Return the undialable voters that nobody polls through a relay after a failed attempt."""

    @property
    @abstractmethod
    def record_recipients(self) -> frozenset[PeerId]:
        """The voters to which any peer sends a record that they lack, without leaving that to the leader."""

    # --- members ------------------------------------------------------------------------------------------------------

    @abstractmethod
    def trusts(self, member: str) -> bool:
        """Return whether the run relies on this member's peers to be honest."""

    @abstractmethod
    def may_all_lie(self, members: Collection[str]) -> bool:
        """Return whether these members are so few that the run must survive the lies of them all."""

    @property
    @abstractmethod
    def answerable_members(self) -> Mapping[PeerId, str]:
        """The member that answers for each voter. Its peers share a turn to lead, and the blame for a fault."""

    @abstractmethod
    def has_room_for(self, member: str, peers: Iterable[PeerId]) -> bool:
        """Return whether a roster may have these peers of one member."""

    @abstractmethod
    def avoided_owners(self, roster: Roster, refused: frozenset[PeerId]) -> frozenset[PeerId]:
        """Return the peers that own chunks only if no other peer can, given the owners that have been refused."""

    @abstractmethod
    def peers_to_leave_out(
        self, followers: Sequence[Participant], failing: Sequence[Participant], attempt: int
    ) -> list[PeerId]:
        """Return the followers that an attempt should do without, given those that keep failing as owners."""

"""Assigns each voter its weight in a quorum.

Votes count by member, because a member can issue passports to as many peers as it likes:

    a member                          one vote, split evenly among its peers
    all volunteers together           count as one member
    a witness named in the charter    one vote of its own, as has a peer whose member is not named
    a voter set with only one member  one vote, split evenly among that member's peers and the witnesses

In the last case, witnesses get no vote of their own, because each of them would then be needed for every commit.

A majority is more than half of the total weight. Each voter's weight is fixed for a voter set and counted only once, so
any two majorities have a voter in common, which is all that Paxos needs. To tolerate f faulty members among N votes, a
quorum needs more than (N + f) / 2. Any two quorums then share more than f votes, and so an honest voter.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from fractions import Fraction

from swarm.identity.peer_id import PeerId


@dataclass(frozen=True, eq=False)
class VoteWeights:
    """The weights of one voter set. They are integers, so that no rounding can make two majorities disjoint."""

    shares: Mapping[PeerId, int]
    """Each voter's weight, in parts of a vote."""
    parts: int
    """How many parts make up one whole vote."""

    @property
    def total(self) -> int:
        """The number of whole votes."""
        return sum(self.shares.values()) // self.parts

    def count(self, peers: Iterable[PeerId]) -> Fraction:
        """Return the number of votes that these peers have together. A peer that is no voter counts for nothing."""
        return Fraction(self._parts_of(peers), self.parts)

    def is_majority(self, peers: Iterable[PeerId], among: Iterable[PeerId] | None = None) -> bool:
        """Return whether `peers` have more than half of all weight, or of the weight of their superset `among`."""
        all_parts = sum(self.shares.values()) if among is None else self._parts_of(among)
        return 2 * self._parts_of(peers) > all_parts

    def is_quorum(self, peers: Iterable[PeerId], faults: int) -> bool:
        """Return whether `peers` have more than (N + `faults`) / 2 of the N votes."""
        return self._parts_of(peers) >= self.quorum_parts(faults)

    def quorum_parts(self, faults: int) -> int:
        """Return the weight of the smallest quorum, in parts of a vote."""
        return (sum(self.shares.values()) + faults * self.parts) // 2 + 1

    def _parts_of(self, peers: Iterable[PeerId]) -> int:
        return sum(self.shares.get(peer, 0) for peer in set(peers))  # a peer that is listed twice counts once


def assign_vote_weights(
    peers: Collection[PeerId], witnesses: Collection[PeerId], members: Mapping[PeerId, str]
) -> VoteWeights:
    """Return the weights of a voter set. `members` gives each peer's member, as far as it is known."""
    voters = {*peers, *witnesses}
    member_of = {peer: members[peer] for peer in peers if peer in members and peer not in witnesses}
    independent = voters - member_of.keys()
    peers_per_member = Counter(member_of.values())
    if len(peers_per_member) == 1 and independent <= set(witnesses):
        return VoteWeights(dict.fromkeys(voters, 1), len(voters))

    parts = math.lcm(*peers_per_member.values())
    shares = {peer: parts // peers_per_member[member] for peer, member in member_of.items()}
    shares |= dict.fromkeys(independent, parts)
    return VoteWeights(shares, parts)

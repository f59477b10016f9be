"""Determines which peers of a roster own chunks only if no other peer can, in a run with `reduce.verified`.

A voter refuses a value if an owner does not show the inputs of a sampled mean. So for the round to end, a later attempt
must be able to do without that owner. The leader lists a statement of each such owner in its roster.
"""

from swarm.chain.committee import refused_owners
from swarm.chain.roster import Roster
from swarm.chain.voter_set import VoterSet
from swarm.charter.rules import OPEN_MEMBER
from swarm.identity.peer_id import PeerId


def avoided_owners(roster: Roster, voter_set: VoterSet) -> frozenset[PeerId]:
    """Return the peers that are the last choice of owner."""
    refused = refused_owners(roster, voter_set.origin.service)
    if not voter_set.faults or not refused:
        return refused

    # A faulty member can issue passports at will, and would bring another peer to each attempt. So all the peers of a
    # refused owner's member are avoided, and also newcomers, whose predecessors may have left no trace.
    member_of = dict(voter_set.members) | {entry.peer: entry.member for entry in roster.participants}
    refused_members = {member_of[peer] for peer in refused if peer in member_of} - {OPEN_MEMBER}
    siblings = {entry.peer for entry in roster.participants if entry.member in refused_members}
    newcomers = set(roster.peers) - voter_set.peers
    return refused | ((siblings | newcomers) - {roster.ballot.leader})

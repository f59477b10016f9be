"""Determines which peers of a roster own chunks only if no other peer can, in a run with `reduce.verified`.

A voter refuses a value if an owner does not show the inputs of a sampled mean. So for the round to end, a later attempt
must be able to do without that owner. The leader lists a statement of each such owner in its roster.
"""

from swarm.chain.committee import refused_owners
from swarm.chain.roster import Roster
from swarm.chain.voter_set import VoterSet
from swarm.identity.peer_id import PeerId


def avoided_owners(roster: Roster, voter_set: VoterSet) -> frozenset[PeerId]:
    """Return the peers that are the last choice of owner."""
    refused = refused_owners(roster, voter_set.origin.service)
    return voter_set.rule.avoided_owners(roster, refused)

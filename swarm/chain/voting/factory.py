"""Chooses the voting rule of a voter set."""

from swarm.chain.voting.crashes import ToleratesCrashes
from swarm.chain.voting.lies import ToleratesLies
from swarm.chain.voting.rule import VotingRule
from swarm.legacy.available_quorum import AvailableQuorum


def choose_voting_rule(quorum_kind: str, faults: int) -> type[VotingRule]:
    """Return the rule of voters that tolerate this many faulty members.

    The charter alone cannot decide that, because fewer than four votes tolerate no lie, whatever it asks for.
    """
    if quorum_kind == "available":
        return AvailableQuorum
    return ToleratesLies if faults else ToleratesCrashes

"""Weighs what other voters claim about the open round, such as their attempt, before this peer acts on it.

No signature can prove such a claim. If the run tolerates f faulty members, it is believed once voters with more than f
votes make it, because one of them is then honest. Without faults, any voter's claim is enough.
"""

from swarm.chain.voter_set import VoterSet
from swarm.identity.peer_id import PeerId


class Claims:
    """The highest number that each voter has claimed for one quantity in one round."""

    def __init__(self) -> None:
        self._highest: dict[PeerId, float] = {}

    def note(self, voter_set: VoterSet, peer: PeerId, number: float) -> None:
        """Note a peer's claim, unless it is no voter."""
        if peer in voter_set.voters:
            self._highest[peer] = max(number, self._highest.get(peer, number))

    def claimants(self, number: float) -> set[PeerId]:
        """Return the voters that have claimed this number or a higher one."""
        return {peer for peer, highest in self._highest.items() if highest >= number}

    def credible(self, voter_set: VoterSet) -> float | None:
        """Return the highest number that an honest voter must have reached, or None if too few have claimed any."""
        for number in sorted(set(self._highest.values()), reverse=True):
            if voter_set.includes_honest(self.claimants(number)):
                return number
        return None

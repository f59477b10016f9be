"""Helpers that read rounds and voter sets from the disks of a simulation."""

from collections.abc import Sequence

from swarm.chain.records import VoterSet
from tests.simulation import Simulation, peer_identity


def last_round(sim: Simulation, number: int) -> int:
    """The last round of which a machine's disk has the record."""
    store = sim.peers[number].store
    last = 0
    while store.load_record(last + 1) is not None:
        last += 1
    return last


def voter_set_after(sim: Simulation, number: int, head: int) -> VoterSet:
    """Return the voter set after round `head`, according to the record on a machine's disk."""
    if head == 0:
        return VoterSet.genesis(sim.run_info)
    decided = sim.decided(number, head)
    return VoterSet.after(sim.run_info, decided.roster, service=decided.value.service)


def is_whole(sim: Simulation, since: int, live: Sequence[int]) -> bool:
    """Whether each live peer has been in the roster of a round from `since` on: nobody is lost for ever."""
    ids = {peer_identity(number).peer_id for number in live}
    for number in range(since, max(last_round(sim, peer) for peer in live) + 1):
        holder = next(peer for peer in live if sim.peers[peer].store.load_record(number) is not None)
        ids -= set(sim.decided(holder, number).roster.peers)
    return not ids

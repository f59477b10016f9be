"""Chooses the peer that a fault strikes."""

from tests.simulated.swarm_helpers import round_context
from tests.simulation import Simulation


def victim(sim: Simulation, *, leads: bool) -> int:
    leader = round_context(sim, 0).ballot(1).leader
    return next(number for number, peer in sim.peers.items() if (peer.id == leader) == leads)

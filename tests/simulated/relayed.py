"""A simulation in which peers behind NAT can be reached, as relays and their own connections allow in a real run."""

from swarm.net.transport import Transport
from tests.simulation import SimPeer, Simulation


class RelayedSimulation(Simulation):
    """An undialable peer announces itself as such, and so neither leads nor averages, but streams to it succeed."""

    def transport_for(self, peer: SimPeer, *, dialable: bool) -> Transport:
        return self.network.transport(peer.id, dialable=True)

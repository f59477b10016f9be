"""What a bootstrap node reports to its operator once it is listening, whether it is a plain node or a peer."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from multiaddr import Multiaddr

from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import port_of
from swarm.net.interfaces import bridged_hosts
from swarm.net.invite import MAX_ADDRESSES
from swarm.net.offered import OfferedAddresses, announced_addresses, offer_addresses


@dataclass(frozen=True, kw_only=True)
class ListeningReport:
    """The facts from which `tapestry bootstrap` prints the invite and the node's role."""

    run_id: str
    offered: OfferedAddresses
    """The addresses for the invite."""
    serves_state_0: bool
    """Whether the node can supply the run's initial weights, which are the state of round 0."""
    is_witness: bool
    """Whether the node votes on rounds without holding the model."""


Announce = Callable[[ListeningReport], None]


def invite_addresses(me: PeerId, own: Sequence[Multiaddr], chosen: Sequence[Multiaddr]) -> OfferedAddresses:
    """Return the addresses for a node's invite, which are those that its operator chose, or else its own."""
    addresses = announced_addresses(chosen, port_of(own), me)
    if not addresses:
        addresses = tuple(map(str, own))
    return offer_addresses(addresses, bridged_hosts())


def sign_addresses(identity: Identity, run_id: str, offered: OfferedAddresses) -> wire.Sealed:
    """Return the statement from which peers learn the addresses of this node's invite."""
    return wire.seal(identity, wire.ServerAddresses(run_id, offered.addresses[:MAX_ADDRESSES]))

"""Defines what a node needs of a real transport, which is `LibP2PTransport` or else `DialOutTransport`."""

from typing import Protocol

from swarm.net.nat.relayed import DirectTransport
from swarm.net.slots import Priorities
from swarm.net.tcp.lanes import Lanes
from swarm.net.tunnels import Tunnels
from swarm.node.discovery.entry import Dialler
from swarm.node.discovery.reachability import DialBackTransport


class NodeTransport(DirectTransport, DialBackTransport, Dialler, Protocol):
    """A transport that also dials addresses, carries relayed streams, and finds out whether it can be dialled."""

    lanes: Lanes
    tunnels: Tunnels
    priorities: Priorities

    @property
    def carried_bytes(self) -> int:
        """The bytes sent and received so far, except those that went through a daemon."""
        ...

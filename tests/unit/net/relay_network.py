"""Nodes that reach each other through a relay."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import closing
from typing import Any

from benchmarks.memory_network import MemoryNetwork, MemoryTransport, run_virtual
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import Passport, issue
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.calls import Caller
from swarm.net.nat.circuit import Circuit
from swarm.net.nat.punch import Arrange
from swarm.net.nat.relay import Relay, Request
from swarm.net.nat.relayed import RelayedTransport
from swarm.net.server import Server
from swarm.net.transport import Stream, StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.versioning import serialization
from tests.simulation import CREATED_S, MEMBER_KEYS, make_charter, peer_identity

RUN = Run(make_charter(4))
HUB, BO, CY, MALLORY = (peer_identity(number) for number in range(4))
NOW_S = CREATED_S + 1000.0
SECRET = b"what only bo and cy may read, " * 40_000
PLENTY = 10**7


class Below(MemoryTransport):
    """The transport under the relay layer. Peers are connected only if a test says so, and hole punching always
    fails.
    """

    arranged: list[str]
    unknown: frozenset[PeerId] | set[PeerId] = frozenset()
    """Peers that this transport knows no way to."""
    connected: Sequence[PeerId] = ()
    proxy = ""
    forwarders: Sequence[PeerId] = ()

    async def open(self, peer: PeerId, *, is_bulk: bool = False) -> Stream:
        if peer in self.unknown:
            raise StreamLostError("routing: not found")
        return await super().open(peer, is_bulk=is_bulk)

    async def is_connected(self, peer: PeerId) -> bool:
        return peer in self.connected

    def reads(self, peer: PeerId) -> str:
        return serialization.CURRENT_RELEASE

    def reuse_lane(self, peer: PeerId) -> None:
        return None

    async def punch(self, arrange: Arrange, host: str) -> Stream:
        with closing(await arrange()) as circuit:
            self.arranged = [host]
            await circuit.send(host.encode())
        raise StreamLostError("routers that choose another port each time")

    async def answer_punch(self, circuit: Circuit, host: str) -> None:
        self.arranged = [host, bytes(await circuit.receive(100)).decode()]


class Node:
    """One peer: a server that echoes, a relay for others, and relays for itself."""

    def __init__(self, network: MemoryNetwork, identity: Identity, *, dialable: bool, relay: Relay | None) -> None:
        self.ledger = Ledger(None, lambda: 0.0)
        network.transport(identity.peer_id, dialable=dialable)
        below = self.below = Below(network, identity.peer_id)
        standing = Gate(region="eu", label=Label.OPEN, min_contributors=1).protocol_permit
        signed = issue(MEMBER_KEYS[0], RUN.charter, identity.peer_id, "DE", NOW_S + 1000, CREATED_S)
        self.caller = Caller(
            AuditedTransport(below, self.ledger, standing), wire.Hello(RUN.id, passports.encode(signed))
        )
        self.relayed = RelayedTransport(below, self.caller, identity, RUN.id)
        self.relayed.announced = lambda: ENTRIES
        self.transport = AuditedTransport(self.relayed, self.ledger, standing)
        self.relay = relay or Relay(self.relayed)
        self.served: list[PeerId] = []
        self.server = Server(
            transport=self.transport,
            charter=RUN.charter,
            run_id=RUN.id,
            charter_bytes=b"",
            dispatch=self._dispatch,
            sink=lambda event: None,
            wall_clock=lambda: NOW_S,
        )

    async def _dispatch(self, stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        if isinstance(request, Request):
            await self.relay.attend(stream, request, is_observer=passport.role == "observer")
            return
        self.served.append(passport.peer_id)
        while True:
            await stream.send(await stream.receive(wire.CharterIs, PLENTY))

    async def hello(self, peer: PeerId) -> AuditedStream:
        """Opens a stream to a peer, which echoes on it."""
        stream = await self.transport.open(peer)
        await stream.send(self.caller._hello())
        await stream.send(wire.GetStatus())
        return stream


def entry(identity: Identity, *, dialable: bool, relays: tuple[PeerId, ...] = ()) -> wire.Announcement:
    return wire.Announcement(
        run_id=RUN.id,
        peer=identity.peer_id,
        region="eu",
        passport=b"",
        addresses=(),
        round=1,
        tokens=0,
        tokens_per_s=0.0,
        phase="training",
        at=NOW_S,
        dialable=dialable,
        relays=relays,
    )


ENTRIES = {
    HUB.peer_id: entry(HUB, dialable=True),
    BO.peer_id: entry(BO, dialable=False, relays=(HUB.peer_id,)),
    CY.peer_id: entry(CY, dialable=False, relays=(HUB.peer_id,)),
}


class Fleet:
    """A hub, and two peers that cannot be dialled."""

    def __init__(self, relay: Relay | None = None) -> None:
        self.network = MemoryNetwork(1)
        self.hub = Node(self.network, HUB, dialable=True, relay=relay)
        self.bo = Node(self.network, BO, dialable=False, relay=None)
        self.cy = Node(self.network, CY, dialable=False, relay=None)

    async def __aenter__(self) -> "Fleet":
        for node in (self.hub, self.bo, self.cy):
            await node.transport.serve(node.server.handle)
        self.cy.relayed.park_at([HUB.peer_id], "")
        await asyncio.sleep(1.0)
        return self

    async def __aexit__(self, *_: object) -> None:
        for node in (self.hub, self.bo, self.cy):
            await node.relayed.close()


def run(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    run_virtual(scenario())

"""Peers on the in-memory network that reach each other through a relay.

A peer behind NAT cannot be dialled, so it *parks* a stream at a dialable peer, its *relay*. When somebody calls, the
relay joins the caller's stream to the parked one, and the two ends encrypt their frames for each other. Here the relay
is called the hub, and Bo and Cy are behind NAT.
"""

import asyncio
from collections.abc import Sequence, Set
from contextlib import closing
from typing import Self

from benchmarks.memory_network import MemoryNetwork, MemoryTransport
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import Passport
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.base_transport import BaseTransport
from swarm.net.calls import Caller
from swarm.net.nat.circuit import Circuit
from swarm.net.nat.punch import Arrange
from swarm.net.nat.relay import Relay
from swarm.net.nat.relay import Request as RelayRequest
from swarm.net.nat.relayed import RelayedTransport
from swarm.net.server import Server
from swarm.net.transport import Stream, StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.versioning import serialization
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

RUN = Run(legacy_charter(4))
HUB = peer_identity(0)
BO = peer_identity(1)
CY = peer_identity(2)
NOW_S = CREATED_S + 1000.0
SECRET_PHRASE = b"what only bo and cy may read, "
LONG_SECRET = SECRET_PHRASE * 40_000
MAX_FRAME_BYTES = 10**7


class DirectTransport(MemoryTransport):
    """The transport under the relay layer, in place of libp2p. A test sets its attributes."""

    unknown_peers: Set[PeerId] = frozenset()
    """The peers to which this transport knows no route."""
    connected_peers: Sequence[PeerId] = ()
    proxy = ""
    forwarders: Sequence[PeerId] = ()
    """The peers that this transport reaches through its proxy, and can ask to forward streams."""
    punch_hosts: Sequence[str] = ()
    """The hosts that this end knew in its last attempt at hole punching, its own first. Every attempt fails."""

    async def open(self, peer: PeerId, *, is_bulk: bool = False) -> Stream:
        if peer in self.unknown_peers:
            raise StreamLostError("routing: not found")
        return await super().open(peer, is_bulk=is_bulk)

    async def is_connected(self, peer: PeerId) -> bool:
        return peer in self.connected_peers

    def reads(self, peer: PeerId) -> str:
        """Return the newest release whose messages `peer` can read."""
        return serialization.CURRENT_RELEASE

    def reuse_lane(self, peer: PeerId) -> None:
        return None

    async def punch(self, arrange: Arrange, host: str) -> Stream:
        with closing(await arrange()) as circuit:
            self.punch_hosts = [host]
            await circuit.send(host.encode())
        raise StreamLostError("routers that choose another port each time")

    async def answer_punch(self, circuit: Circuit, host: str) -> None:
        callers_host = bytes(await circuit.receive(100)).decode()
        self.punch_hosts = [host, callers_host]


class EchoPeer:
    """A peer that echoes frames, serves as a relay, and can itself be reached through one."""

    def __init__(
        self, network: MemoryNetwork | BaseTransport, identity: Identity, *, dialable: bool, relay: Relay | None = None
    ) -> None:
        """Create a peer on the in-memory network, or on a real transport."""
        self.ledger = Ledger(path=None, clock=lambda: 0.0)
        self.served_peers: list[PeerId] = []
        permit = Gate(region="eu", label=Label.OPEN, min_contributors=1).protocol_permit
        passport = passports.issue(
            MEMBER_KEYS[0], RUN.charter, identity.peer_id, "DE", expires_s=NOW_S + 1000, now_s=CREATED_S
        )
        self.hello = wire.Hello(RUN.id, passports.encode(passport))

        # The layers, from the bottom: direct streams, then relayed ones, then the ledger.
        if isinstance(network, MemoryNetwork):
            network.transport(identity.peer_id, dialable=dialable)
            self.direct = DirectTransport(network, identity.peer_id)
        else:
            self.direct = network
        self.direct_caller = Caller(AuditedTransport(self.direct, self.ledger, permit), self.hello)
        self.relayed = RelayedTransport(self.direct, self.direct_caller, identity, RUN.id)
        self.relayed.announced = lambda: ANNOUNCEMENTS
        self.transport = AuditedTransport(self.relayed, self.ledger, permit)

        self.relay = relay or Relay(self.relayed)
        self.server = Server(
            transport=self.transport,
            charter=RUN.charter,
            run_id=RUN.id,
            charter_bytes=b"",
            dispatch=self._dispatch,
            sink=lambda event: None,
            wall_clock=lambda: NOW_S,
        )

    async def start(self) -> None:
        await self.transport.serve(self.server.handle)

    async def open_echo_stream(self, peer: Identity, *, is_bulk: bool = False) -> AuditedStream:
        """Open a stream to `peer`, and send a hello and a request, after which that peer echoes every frame."""
        open_stream = self.transport.open_bulk if is_bulk else self.transport.open
        stream = await open_stream(peer.peer_id)
        await stream.send(self.hello)
        await stream.send(wire.GetStatus())
        return stream

    async def _dispatch(self, stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        if isinstance(request, RelayRequest):
            await self.relay.attend(stream, request, is_observer=passport.role == "observer")
            return

        self.served_peers.append(passport.peer_id)
        while True:
            await stream.send(await stream.receive(wire.CharterIs, MAX_FRAME_BYTES))


async def is_echoed(stream: AuditedStream, payload: bytes) -> bool:
    """Send `payload` in a `CharterIs` frame, which can carry any bytes, and return whether it comes back."""
    await stream.send(wire.CharterIs(payload))
    answer = await stream.receive(wire.CharterIs, MAX_FRAME_BYTES)
    return answer.charter == payload


def make_announcement(
    identity: Identity, *, dialable: bool, relays: tuple[PeerId, ...] = (), region: str = "eu"
) -> wire.Announcement:
    return wire.Announcement(
        run_id=RUN.id,
        peer=identity.peer_id,
        region=region,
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


ANNOUNCEMENTS = {
    HUB.peer_id: make_announcement(HUB, dialable=True),
    BO.peer_id: make_announcement(BO, dialable=False, relays=(HUB.peer_id,)),
    CY.peer_id: make_announcement(CY, dialable=False, relays=(HUB.peer_id,)),
}


class RelayNetwork:
    """The hub, Bo and Cy. Inside an `async with` block all three serve, and Cy has parked a stream at the hub."""

    def __init__(self, hubs_relay: Relay | None = None) -> None:
        self.network = MemoryNetwork(seed=1)
        self.hub = EchoPeer(self.network, HUB, dialable=True, relay=hubs_relay)
        self.bo = EchoPeer(self.network, BO, dialable=False)
        self.cy = EchoPeer(self.network, CY, dialable=False)

    def record_frames(self) -> list[bytes]:
        """Return a list that receives every frame on the network from now on, as an eavesdropper would see it."""
        frames: list[bytes] = []
        self.network.on_frame = lambda source, target, data: frames.append(data)
        return frames

    async def __aenter__(self) -> Self:
        for peer in (self.hub, self.bo, self.cy):
            await peer.start()
        self.cy.relayed.park_at([HUB.peer_id], "")
        await asyncio.sleep(1.0)
        return self

    async def __aexit__(self, *_: object) -> None:
        for peer in (self.hub, self.bo, self.cy):
            await peer.relayed.close()

"""A peer's server on the in-memory network, for tests of whom it admits.

A client opens each stream with a *hello*, which carries its passport, and then sends one request.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.memory_network import Link, MemoryNetwork
from swarm import events
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import Passport
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.server import Server
from swarm.net.transport import Stream, StreamLostError
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.versioning import serialization
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity

RUN = Run(legacy_charter(3))
SERVER_PEER = peer_identity(0)
HONEST_PEER = peer_identity(1)
ROGUE_PEER = peer_identity(2)
NOW_S = CREATED_S + 1000.0
NO_SIZE_LIMIT = 10**9
SERVED_CHARTER = b"the charter"
HELLO_WITHOUT_PASSPORT = wire.Hello(run_id="", passport=b"")
LINGERING_REQUEST = wire.GetRecords(first=1)
"""A request after which the server keeps the stream open until the client closes it."""


class MemoryServer:
    """A real `Server` with a trivial request handler, which records what it serves and refuses."""

    def __init__(self, link: Link | None = None) -> None:
        self.network = MemoryNetwork(seed=3, link=link)
        self.events: list[events.AnyEvent] = []
        self.served_requests: list[wire.Request] = []
        gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
        self.transport = AuditedTransport(
            self.network.transport(SERVER_PEER.peer_id),
            Ledger(path=None, clock=lambda: 0.0),
            gate.protocol_permit,
            serialization.CURRENT_RELEASE,
        )
        self.server = Server(
            transport=self.transport,
            charter=RUN.charter,
            run_id=RUN.id,
            charter_bytes=SERVED_CHARTER,
            dispatch=self._dispatch,
            sink=self.events.append,
            wall_clock=lambda: NOW_S,
        )

    async def start(self) -> None:
        await self.transport.serve(self.server.handle)

    async def connect(self, client: Identity, *frames: wire.Frame) -> Stream:
        """Open a raw stream from `client` to the server, and send `frames` on it."""
        stream = await self.network.transport(client.peer_id).open(SERVER_PEER.peer_id)
        for frame in frames:
            await stream.send(wire.encode(frame))
        return stream

    @property
    def refusals(self) -> list[events.FrameRefused]:
        return [event for event in self.events if isinstance(event, events.FrameRefused)]

    async def assert_serves_an_honest_peer(self) -> None:
        stream = await self.connect(HONEST_PEER, make_hello(HONEST_PEER), wire.GetStatus())
        status = wire.decode(await stream.receive(NO_SIZE_LIMIT), wire.Status)
        assert status.phase == HONEST_PEER.peer_id
        stream.close()

    async def _dispatch(self, stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        """Refuse `Prepare`, and answer other requests with a status whose phase is the admitted peer's id."""
        self.served_requests.append(request)
        if isinstance(request, wire.Prepare):
            raise ProtocolError("no such round")
        if request == LINGERING_REQUEST:
            await stream.receive(wire.Missing, 100)
        await stream.send(wire.Status(head=0, head_digest=b"", attempt=1, phase=passport.peer_id))


@asynccontextmanager
async def start_memory_server() -> AsyncIterator[MemoryServer]:
    """Start a server. After the block, check that it still serves an honest peer and has counted every refusal."""
    server = MemoryServer()
    await server.start()

    yield server

    await server.assert_serves_an_honest_peer()
    assert server.server.refused == len(server.refusals)


def make_hello(peer: Identity, *, expires_s: float = NOW_S + 1000) -> wire.Hello:
    """Return a hello with a passport that a member has signed for `peer`."""
    passport = passports.issue(MEMBER_KEYS[0], RUN.charter, peer.peer_id, "DE", expires_s, now_s=CREATED_S)
    return wire.Hello(RUN.id, passports.encode(passport))


async def read_until_closed(stream: Stream) -> list[bytes]:
    """Return the frames that arrive before the stream closes."""
    frames: list[bytes] = []
    try:
        while True:
            frames.append(await stream.receive(NO_SIZE_LIMIT))
    except StreamLostError:
        return frames

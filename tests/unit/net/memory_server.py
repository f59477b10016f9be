"""A server with its admission checks, and the peers that connect to it."""

from collections.abc import Callable, Coroutine
from typing import Any

from benchmarks.memory_network import Link, MemoryNetwork, run_virtual
from swarm import events
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import Passport, issue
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
from tests.simulation import CREATED_S, MEMBER_KEYS, make_charter, peer_identity

RUN = Run(make_charter(3))
HOST, GUEST, ROGUE = (peer_identity(number) for number in (0, 1, 2))
NOW_S = CREATED_S + 1000.0
PLENTY = 10**9
LINGER = wire.GetRecords(1)
"""The dispatch below holds a stream that asks this; it refuses `Prepare` and answers anything else."""


class Door:
    """A server, and raw streams to it."""

    def __init__(self, link: Link | None = None) -> None:
        self.network = MemoryNetwork(3, link)
        self.seen: list[events.AnyEvent] = []
        self.served: list[wire.Request] = []
        gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
        transport = self.network.transport(HOST.peer_id)
        self.transport = AuditedTransport(
            transport, Ledger(None, lambda: 0.0), gate.protocol_permit, serialization.CURRENT_RELEASE
        )
        self.server = Server(
            transport=self.transport,
            charter=RUN.charter,
            run_id=RUN.id,
            charter_bytes=b"the charter",
            dispatch=self._dispatch,
            sink=self.seen.append,
            wall_clock=lambda: NOW_S,
        )

    async def _dispatch(self, stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        self.served.append(request)
        if isinstance(request, wire.Prepare):
            raise ProtocolError("no such round")
        if request == LINGER:
            await stream.receive(wire.Missing, 100)
        await stream.send(wire.Status(0, b"", 1, passport.peer_id))

    async def open(self, identity: Identity) -> Stream:
        return await self.network.transport(identity.peer_id).open(HOST.peer_id)

    def refusals(self) -> list[tuple[str, str]]:
        return [(event.peer, event.reason) for event in self.seen if isinstance(event, events.FrameRefused)]

    async def assert_still_serves(self) -> None:
        stream = await self.open(GUEST)
        await stream.send(wire.encode(hello(GUEST)))
        await stream.send(wire.encode(wire.GetStatus()))
        assert wire.decode(await stream.receive(PLENTY), wire.Status).phase == GUEST.peer_id
        stream.close()


def hello(identity: Identity, *, expires_s: float = NOW_S + 1000, bearer: Identity | None = None) -> wire.Hello:
    peer = (bearer or identity).peer_id
    return wire.Hello(RUN.id, passports.encode(issue(MEMBER_KEYS[0], RUN.charter, peer, "DE", expires_s, CREATED_S)))


def at_the_door(script: Callable[[Door], Coroutine[Any, Any, None]]) -> None:
    """Run a script against a server, then check that an honest client is still served."""

    async def main() -> None:
        door = Door()
        await door.transport.serve(door.server.handle)
        await script(door)
        await door.assert_still_serves()
        assert door.server.refused == len(door.refusals())

    run_virtual(main())


async def ended(stream: Stream) -> list[bytes]:
    """The frames that still come before the stream closes."""
    frames: list[bytes] = []
    try:
        while True:
            frames.append(await stream.receive(PLENTY))
    except StreamLostError:
        return frames

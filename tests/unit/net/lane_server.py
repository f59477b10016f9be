"""An echo server for lanes on the loopback interface.

A *lane* is a direct, encrypted TCP connection for bulk data. To dial one, a peer needs a *ticket* from the listener,
which holds an id, a secret and the listener's addresses.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import tcp_address
from swarm.net.tcp.lane import Lane
from swarm.net.tcp.lanes import Lanes, Ticket
from swarm.net.tcp.port import Port
from swarm.net.transport import Stream, StreamLostError

LOOPBACK = "127.0.0.1"
CLIENT_ID = PeerId("dialler")
SERVER_ID = PeerId("listener")
_MAX_FRAME_BYTES = 10_000
_TEST_LIMIT_S = 20.0


class EchoServer:
    """A listener that sends back every frame, together with the `client` that dials it."""

    def __init__(self) -> None:
        self.lanes = Lanes()
        self.client = Lanes()
        self.port = Port([tcp_address(LOOPBACK, 0)])
        self.max_frame_bytes = _MAX_FRAME_BYTES
        self.served_peers: list[PeerId] = []
        self.refusals: list[str] = []

    def issue_ticket(self) -> Ticket:
        return self.lanes.ticket_for(CLIENT_ID, self.port.addresses())

    async def dial(self, ticket: Ticket | None = None) -> Lane:
        """Open a lane from the client to the server, by default with a new ticket."""
        if ticket is None:
            ticket = self.issue_ticket()
        return await self.client.dial(SERVER_ID, ticket)

    async def connect_raw(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a plain TCP connection to the server's port."""
        return await asyncio.open_connection(LOOPBACK, self.port.number)

    async def echo(self, stream: Stream) -> None:
        self.served_peers.append(stream.remote)
        try:
            while True:
                frame = await stream.receive(self.max_frame_bytes)
                await stream.send(bytes(frame))
        except StreamLostError:
            return
        except ProtocolError as error:
            self.refusals.append(str(error))


@asynccontextmanager
async def start_echo_server() -> AsyncIterator[EchoServer]:
    server = EchoServer()
    server.lanes.serve(server.echo)
    await server.port.serve(server.lanes.accept)
    try:
        async with asyncio.timeout(_TEST_LIMIT_S):
            yield server
    finally:
        await server.client.close()
        await server.lanes.close()
        await server.port.close()
        # A closed transport needs a few turns of the event loop to release its socket.
        for _ in range(10):
            await asyncio.sleep(0)


async def send_and_receive(stream: Stream, frame: bytes) -> bytes:
    await stream.send(frame)
    return bytes(await stream.receive(_MAX_FRAME_BYTES))

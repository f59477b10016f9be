"""A node on the loopback interface that accepts sessions and echoes every frame. It needs no libp2p daemon."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress

from multiaddr import Multiaddr

from swarm.identity.key import Identity
from swarm.net.addresses import tcp_address
from swarm.net.dial_out import DialOutTransport
from swarm.net.session import handshake
from swarm.net.tcp.lane import Connection
from swarm.net.tcp.port import Port
from swarm.net.transport import Stream, StreamLostError

LOOPBACK = "127.0.0.1"
MAX_FRAME_BYTES = 8 * 2**20
_TEST_LIMIT_S = 60.0


class SessionServer:
    """The node, and the peers and raw connections that a test opens to it."""

    def __init__(self, stack: AsyncExitStack, host: str) -> None:
        self._stack = stack
        self.identity = Identity.generate()
        self.peer_id = self.identity.peer_id
        self.transport = self.make_peer(self.identity)
        self.sessions = self.transport.sessions
        self.port = Port([tcp_address(host, 0)])
        self.address = Multiaddr(f"{tcp_address(host, self.port.number)}/p2p/{self.peer_id}")
        stack.push_async_callback(self.port.close)

    def make_peer(self, identity: Identity | None = None) -> DialOutTransport:
        peer = DialOutTransport(identity or Identity.generate(), lambda text: None)
        self._stack.push_async_callback(peer.close)
        return peer

    async def connect_peer(self, identity: Identity | None = None) -> DialOutTransport:
        peer = self.make_peer(identity)
        await peer.connect([self.address])
        return peer

    async def connect_raw(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(LOOPBACK, self.port.number)
        self._stack.callback(writer.close)
        return reader, writer

    async def begin_handshake(self) -> handshake.Authenticated:
        """Return a connection on which the node has proved its key, and waits for the dialler's proof."""
        return await handshake.verify_listener(*await self.connect_raw(), self.peer_id)

    async def finish_handshake(self) -> tuple[Connection, int]:
        """Return a session's bare connection, and the first stream number that its dialler may use."""
        identity = Identity.generate()
        listener = await self.begin_handshake()
        await handshake.prove_to_listener(listener, identity)
        return listener.connection, int(identity.peer_id > self.peer_id)

    async def serves_a_newcomer(self) -> bool:
        peer = await self.connect_peer()
        return await is_echoed(await peer.open(self.peer_id))


@asynccontextmanager
async def start_session_server(host: str = LOOPBACK) -> AsyncIterator[SessionServer]:
    """Run a node for the duration of the block, and fail if any task has ended with an unhandled error."""
    unhandled: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unhandled.append(context))
    async with AsyncExitStack() as stack, asyncio.timeout(_TEST_LIMIT_S):
        server = SessionServer(stack, host)
        await server.transport.serve(echo)
        await server.port.serve(server.transport.accept)
        yield server
    # A closed transport needs a few turns of the event loop to release its socket.
    for _ in range(10):
        await asyncio.sleep(0)
    assert not unhandled, unhandled


async def echo(stream: Stream) -> None:
    with suppress(StreamLostError):
        while True:
            await stream.send(bytes(await stream.receive(MAX_FRAME_BYTES)))


async def is_echoed(stream: Stream, frame: bytes = b"hello") -> bool:
    with closing(stream):
        await stream.send(frame)
        return await stream.receive(MAX_FRAME_BYTES) == frame


async def wait_until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 - the node sets no event
        await asyncio.sleep(0.005)


async def wait_until_closed(connection: Connection) -> None:
    with suppress(OSError):
        while True:
            await connection.receive(MAX_FRAME_BYTES)

"""Connects two peers that are both behind NATs by TCP hole punching, in which each dials the other at the same moment.

Most routers preserve the port from which a connection leaves, and let answers to that port in. Both ends therefore
reserve a port, and tell each other over a relayed stream at which address it will appear. They then keep dialling until
the two attempts meet, which is TCP's simultaneous open. This fails with routers that choose a new port for every
destination, in which case the relay continues to carry the data.

The resulting connection becomes a *lane*, Tapestry's encrypted stream for bulk data. The answering end supplies the
secret for it in a *ticket* (`swarm.net.tcp.lanes`).

p2pd's own hole punching needs a public address that four other hosts have seen, which a small run cannot provide.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from ipaddress import ip_address

import msgspec

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.tcp.lane import Lane
from swarm.net.tcp.lanes import MAX_TICKET_BYTES, Lanes, StreamPair, Ticket
from swarm.net.transport import Stream, StreamLostError, closed_on_error
from swarm.versioning import serialization

PUNCH_LIMIT_S = 3.0
_TRY_LIMIT_S = 1.0
_PAUSE_S = 0.02
"""The pause between two attempts, in case the other router refuses connections instead of dropping packets."""
Arrange = Callable[[], Awaitable[Stream]]
"""Opens a relayed stream whose other end calls `give_lane`."""


class Punch(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The public address from which the sender will dial, provided that its router preserves the port."""

    host: str
    port: int
    ticket: Ticket | None
    """The answering end's ticket, with which the other end opens a lane."""


async def open_lane(lanes: Lanes, arrange: Arrange, host: str) -> Lane:
    """Open a lane to the peer that `arrange` reaches. `host` is this peer's public address. Raises StreamLostError."""
    # On a lossy link, the lane later punches extra connections (stripes). They are arranged one after another, because
    # the other end keeps only one stream waiting at its relay.
    arranging_lock = asyncio.Lock()

    async def connect_stripe() -> StreamPair:
        async with arranging_lock:
            stripe_stream = await arrange()
        stripe_socket, _ = await _connect(stripe_stream, host)
        return await asyncio.open_connection(sock=stripe_socket)

    relayed = await arrange()
    sock, ticket = await _connect(relayed, host)
    return await lanes.dial_by(asyncio.open_connection(sock=sock), relayed.remote, ticket, connect_stripe)


async def _connect(relayed: Stream, host: str) -> tuple[socket.socket, Ticket]:
    """Exchange addresses over a relayed stream, and return the punched connection and the other end's ticket."""
    try:
        sock = reserve_port(host)
        with closed_on_error(sock.close):
            await _send_address(relayed, host, sock, None)
            remote = await _receive_address(relayed)
            if remote.ticket is None:
                raise ProtocolError("an answer without a ticket")
        return await punch(sock, remote), remote.ticket
    except (OSError, ProtocolError) as error:
        raise StreamLostError(f"no direct connection to {relayed.remote}: {error}") from None
    finally:
        relayed.close()


async def give_lane(lanes: Lanes, relayed: Stream, host: str) -> None:
    """Play the answering side of `open_lane`, and serve the new connection as a lane. Raises StreamLostError."""
    try:
        remote = await _receive_address(relayed)
        sock = reserve_port(host)
        with closed_on_error(sock.close):
            await _send_address(relayed, host, sock, lanes.ticket_for(relayed.remote, ()))
        reader, writer = await asyncio.open_connection(sock=await punch(sock, remote))
        lanes.accept(reader, writer)
    except (OSError, ProtocolError) as error:
        raise StreamLostError(f"no direct connection to {relayed.remote}: {error}") from None


def reserve_port(host: str) -> socket.socket:
    """Return a socket that is bound to a free port, in the IP version of `host`. Raises OSError."""
    return _bind(socket.AF_INET6 if ":" in host else socket.AF_INET, 0)


async def punch(sock: socket.socket, remote: Punch) -> socket.socket:
    """Keep dialling the other end from the port of `sock`, and return the connection. This takes ownership of `sock`.

    Raises:
        OSError: No connection was made in time.
    """
    loop = asyncio.get_running_loop()
    until_s = monotonic_s() + PUNCH_LIMIT_S
    family = sock.family
    port = sock.getsockname()[1]
    while True:
        try:
            with closed_on_error(sock.close):
                async with asyncio.timeout(min(_TRY_LIMIT_S, until_s - monotonic_s())):
                    await loop.sock_connect(sock, (remote.host, remote.port))
                    return sock
        except (OSError, TimeoutError) as error:
            if monotonic_s() + _PAUSE_S >= until_s:
                raise OSError(f"no direct connection to {remote.host}: {str(error) or 'no answer'}") from None
        await asyncio.sleep(_PAUSE_S)
        sock = _bind(family, port)


async def _send_address(relayed: Stream, host: str, sock: socket.socket, ticket: Ticket | None) -> None:
    port = sock.getsockname()[1]
    await relayed.send(serialization.to_msgpack(Punch(host, port, ticket)))


async def _receive_address(relayed: Stream) -> Punch:
    """Receive the other end's address. Raises ProtocolError for one that no peer can have, such as loopback."""
    async with asyncio.timeout(PUNCH_LIMIT_S):
        remote = wire.decode(await relayed.receive(MAX_TICKET_BYTES), Punch)
    try:
        address = ip_address(remote.host)
    except ValueError:
        raise ProtocolError("a direct connection to no IP address") from None
    if address.is_loopback or address.is_multicast or address.is_unspecified or not 0 < remote.port < 2**16:
        raise ProtocolError("a direct connection to where no peer is seen")
    return remote


def _bind(family: int, port: int) -> socket.socket:
    sock = socket.socket(family, socket.SOCK_STREAM)
    sock.setblocking(False)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    with closed_on_error(sock.close):
        sock.bind(("::" if family == socket.AF_INET6 else "0.0.0.0", port))
    return sock

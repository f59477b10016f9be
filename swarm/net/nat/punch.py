"""A direct TCP connection between two peers that are both behind NATs: each dials the other at the same moment.

Most routers keep the port from which a connection leaves, and let answers to it in. So both ends take a port, and tell
each other over a relayed stream at which address it will be seen. Then they dial until the two attempts meet (TCP's
simultaneous open). With routers that choose another port for every target this fails, and the relay goes on carrying
the stream.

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
"""Between two tries, if the other router refuses instead of dropping packets."""
Arrange = Callable[[], Awaitable[Stream]]
"""Opens a relayed stream whose other end calls `give_lane`."""


class Punch(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The address at which its author will be seen, if the author's router keeps the port."""

    host: str
    port: int
    ticket: Ticket | None
    """The answering end's ticket, with which the other end opens a lane."""


async def open_lane(lanes: Lanes, arrange: Arrange, host: str) -> Lane:
    """A lane to the other end of relayed streams, for a peer that others see at `host`. Raises StreamLostError."""
    in_turn = asyncio.Lock()  # the other end parks one stream at a time

    async def stripe() -> StreamPair:
        async with in_turn:
            arranging = await arrange()
        return await asyncio.open_connection(sock=(await _connect(arranging, host))[0])

    made, ticket = await _connect(first := await arrange(), host)
    return await lanes.dial_by(asyncio.open_connection(sock=made), first.remote, ticket, stripe)


async def _connect(arranging: Stream, host: str) -> tuple[socket.socket, Ticket]:
    try:
        taken = reserve_port(host)
        with closed_on_error(taken.close):
            await arranging.send(serialization.to_msgpack(Punch(host, taken.getsockname()[1], None)))
            there = await _receive_address(arranging)
            if there.ticket is None:
                raise ProtocolError("an answer without a ticket")
        return await punch(taken, there), there.ticket
    except (OSError, ProtocolError) as error:
        raise StreamLostError(f"no direct connection to {arranging.remote}: {error}") from None
    finally:
        arranging.close()


async def give_lane(lanes: Lanes, arranging: Stream, host: str) -> None:
    """The other end of `open_lane`. Raises StreamLostError."""
    try:
        there = await _receive_address(arranging)
        taken = reserve_port(host)
        with closed_on_error(taken.close):
            ticket = lanes.ticket_for(arranging.remote, ())
            await arranging.send(serialization.to_msgpack(Punch(host, taken.getsockname()[1], ticket)))
        lanes.accept(*await asyncio.open_connection(sock=await punch(taken, there)))
    except (OSError, ProtocolError) as error:
        raise StreamLostError(f"no direct connection to {arranging.remote}: {error}") from None


def reserve_port(host: str) -> socket.socket:
    """A socket bound to a free port, for a peer that others see at `host`. Raises OSError."""
    return _bound(socket.AF_INET6 if ":" in host else socket.AF_INET, 0)


async def punch(taken: socket.socket, there: Punch) -> socket.socket:
    """A connection from the taken port to the port from which the other end dials. Takes over `taken`.

    Raises:
        OSError: there is no connection in time.
    """
    loop = asyncio.get_running_loop()
    until_s = monotonic_s() + PUNCH_LIMIT_S
    family, port = taken.family, taken.getsockname()[1]
    while True:
        try:
            with closed_on_error(taken.close):
                async with asyncio.timeout(min(_TRY_LIMIT_S, until_s - monotonic_s())):
                    await loop.sock_connect(taken, (there.host, there.port))
                    return taken
        except (OSError, TimeoutError) as error:
            if monotonic_s() + _PAUSE_S >= until_s:
                raise OSError(f"no direct connection to {there.host}: {str(error) or 'no answer'}") from None
        await asyncio.sleep(_PAUSE_S)
        taken = _bound(family, port)


async def _receive_address(arranging: Stream) -> Punch:
    """The other end's message. Raises ProtocolError if no peer can be seen at its address."""
    async with asyncio.timeout(PUNCH_LIMIT_S):
        there = wire.decode(await arranging.receive(MAX_TICKET_BYTES), Punch)
    try:
        address = ip_address(there.host)
    except ValueError:
        raise ProtocolError("a direct connection to no IP address") from None
    if address.is_loopback or address.is_multicast or address.is_unspecified or not 0 < there.port < 2**16:
        raise ProtocolError("a direct connection to where no peer is seen")
    return there


def _bound(family: int, port: int) -> socket.socket:
    made = socket.socket(family, socket.SOCK_STREAM)
    made.setblocking(False)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    with closed_on_error(made.close):
        made.bind(("::" if family == socket.AF_INET6 else "0.0.0.0", port))
    return made

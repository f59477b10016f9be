"""Opens and accepts lanes: direct, encrypted TCP connections that carry a round's bulk data.

Lanes exist to save processor time. For each GB, libp2p's daemon takes about 2 CPU-seconds at each end, TLS from Python
takes 1.2, and a lane 0.3. The protocol does not depend on them, so peers behind a NAT or a firewall can use libp2p.

Lanes share libp2p's port (`port.py`) and borrow its authentication. Over a libp2p stream, a peer obtains a *ticket*
with addresses and a fresh 256-bit secret, which is as confidential and forward-secret as that stream. Only the two ends
know the secret, so a connection that uses the ticket's keys must come from the peer that obtained it. The handshake is:

    dialler                                   listener
    ticket id (16 bytes) | nonce (16)   ->
                                        <-    nonce (16)

Both ends derive a key for each direction from the secret and both nonces, by HKDF-SHA256. `lane.py` defines the frames
that follow. When a stream ends, its connection stays open for a while to carry the next one.

A peer without libp2p obtains its tickets over a session (`swarm.net.session`) instead.

A lane may spread its data over extra connections, called *stripes* (`stripes.py`). An end that supports them begins its
nonce with a marker, which releases before 0.10 simply ignore.
"""

import asyncio
import hmac
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import NamedTuple

import msgspec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.slots import Priorities, Priority, Slots
from swarm.net.tasks import spawn
from swarm.net.tcp.lane import GONE, Connection, Lane, remote_host
from swarm.net.tcp.rates import LinkMeter
from swarm.net.tcp.stripes import OPEN_LIMIT_S, Stripes
from swarm.net.transport import StreamHandler, StreamLostError, closed_on_error

ID_BYTES = 16
KEY_BYTES = 32
TICKET_LIFETIME_S = 3600.0
_TICKET_REUSE_S = 60.0
"""For this long, a peer that asks again gets the same ticket, so that a burst of requests evicts nothing."""
MAX_TICKET_BYTES = 4096
_MAX_TICKETS = 4096
_MAX_TICKETS_OF_A_HOST = 1024
_MAX_PENDING_HANDSHAKES = 256
"""The most connections that have not shown a ticket yet."""
_HANDSHAKE_LIMIT_S = 5.0
_DIAL_LIMIT_S = 2.0
_IDLE_LIMIT_S = 60.0
"""How long the dialler keeps a connection without a stream. Middleboxes forget connections that are silent for long."""
_MAX_IDLE = 4
"""The most idle connections to one peer."""
_MAX_TESTED_PORTS = 4
_MAX_OPEN = 32
"""The most connections that one peer may have open to this one."""
_STRIPES_MARKER = b"strp"
_MAX_DIALLED_STRIPES = 128
_MAX_ACCEPTED_STRIPES = 2048
"""The limits for the stripes of all lanes together, because a home router has to track each connection."""
StreamPair = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Connect = Callable[[], Awaitable[StreamPair]]
"""Opens an additional connection to the same peer, for a stripe."""


class Ticket(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The credentials with which one peer can open lanes to another. It is sent only over authenticated streams."""

    id: bytes
    secret: bytes
    addresses: tuple[tuple[str, int], ...]
    """Hosts and ports to try, in order."""


@dataclass(frozen=True)
class _IssuedTicket:
    """A ticket that this peer has issued, with its holder and its expiry."""

    peer: PeerId
    ticket: Ticket
    until_s: float
    min_priority: Priority


class _IdleConnection(NamedTuple):
    since_s: float
    connection: Connection


class Lanes:
    """All of a peer's lanes: incoming ones from the holders of its tickets, and outgoing ones to other issuers."""

    def __init__(self, priorities: Priorities | None = None) -> None:
        self._priorities = priorities or Priorities()
        self.meter = LinkMeter()
        self._issued: dict[bytes, _IssuedTicket] = {}
        """The tickets that this peer has issued, by id, oldest first."""
        self._newest_ticket_ids: dict[PeerId, bytes] = {}
        self._ticket_slots = Slots[bytes](_MAX_TICKETS, _MAX_TICKETS_OF_A_HOST, self._priority_of_ticket)
        self._pending_handshakes = Slots[asyncio.StreamWriter](_MAX_PENDING_HANDSHAKES, _MAX_PENDING_HANDSHAKES)
        self._closed_connection_bytes = 0
        """The bytes carried by connections that are now closed."""
        self._handler: StreamHandler | None = None
        self._idle: dict[PeerId, list[_IdleConnection]] = {}
        """The dialled connections without a stream."""
        self._open: set[Connection] = set()
        self._stripes_by_nonce: dict[bytes, Stripes] = {}
        """The stripes of incoming connections, by this end's nonce."""
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def carried_bytes(self) -> int:
        """The bytes sent and received on all lanes so far."""
        return self._closed_connection_bytes + sum(connection.carried_bytes for connection in self._open)

    def serve(self, handler: StreamHandler) -> None:
        """Pass the streams on incoming lanes to `handler` from now on."""
        self._handler = handler

    def ticket_for(self, peer: PeerId, addresses: Sequence[tuple[str, int]], host: str = "") -> Ticket:
        """Issue a ticket to an authenticated peer. It stays valid until it expires or is evicted.

        Args:
            host: Where the peer's request came from. There is none for a dial-back, which this node asks for, or for
                hole punching, which a relay has admitted. Such a ticket therefore never ranks as a stranger's.
        """
        now_s = monotonic_s()
        addresses = tuple(dict.fromkeys(addresses))
        if host and peer in self._newest_ticket_ids:
            newest = self._issued[self._newest_ticket_ids[peer]]
            age_s = now_s - (newest.until_s - TICKET_LIFETIME_S)
            if age_s < _TICKET_REUSE_S:
                return msgspec.structs.replace(newest.ticket, addresses=addresses)

        expired = list(takewhile(lambda issued: issued.until_s <= now_s, self._issued.values()))
        for issued in expired:
            self._revoke(issued.ticket.id)

        ticket = Ticket(os.urandom(ID_BYTES), os.urandom(KEY_BYTES), addresses)
        min_priority = Priority.STRANGER if host else Priority.VOLUNTEER
        self._issued[ticket.id] = _IssuedTicket(peer, ticket, now_s + TICKET_LIFETIME_S, min_priority)
        self._newest_ticket_ids[peer] = ticket.id
        evicted = self._ticket_slots.take(ticket.id, host)
        if evicted is not None:
            self._revoke(evicted)
        return ticket

    def _priority_of_ticket(self, ticket_id: bytes) -> Priority:
        issued = self._issued[ticket_id]
        # One ticket is enough for a peer. If its older ones were protected too, they could crowd out all newcomers.
        if self._newest_ticket_ids.get(issued.peer) != ticket_id:
            return Priority.STRANGER
        return max(issued.min_priority, self._priorities.of(issued.peer))

    def _revoke(self, ticket_id: bytes) -> None:
        peer = self._issued.pop(ticket_id).peer
        self._ticket_slots.release(ticket_id)
        if self._newest_ticket_ids.get(peer) == ticket_id:
            del self._newest_ticket_ids[peer]

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        for connection in list(self._open):
            self._drop(connection)

    def make_room(self, max_sockets: int) -> bool:
        """Close idle connections until lanes and stripes have fewer sockets than this, and return whether they do."""
        for idle in self._idle.values():
            while idle and self._count_sockets() >= max_sockets:
                self._drop(idle.pop().connection)
        return self._count_sockets() < max_sockets

    def _count_sockets(self) -> int:
        stripes = sum(len(connection.stripes.open) for connection in self._open if connection.stripes)
        return len(self._open) + stripes

    def _track(self, connection: Connection) -> Connection:
        self.meter.watch(connection.socket)
        self._open.add(connection)
        return connection

    def _drop(self, connection: Connection) -> None:
        if connection in self._open:
            self._closed_connection_bytes += connection.carried_bytes
            self._open.remove(connection)
        self.meter.leave(connection.socket)
        connection.close()

    # --- dialling -----------------------------------------------------------------------------------------------------

    async def dial(self, peer: PeerId, ticket: Ticket) -> Lane:
        """Open a lane to the peer that issued this ticket. Raises StreamLostError if none of its addresses answers."""
        lane = self.reuse_idle(peer)
        if lane is not None:
            return lane
        return self._begin_stream(await self._connect(peer, ticket))

    def reuse_idle(self, peer: PeerId) -> Lane | None:
        """Return a lane on an idle connection to a peer, or None if there is none."""
        idle = self._idle.get(peer, [])
        while idle:
            since_s, connection = idle.pop()
            if connection.is_usable and monotonic_s() - since_s < _IDLE_LIMIT_S:
                return self._begin_stream(connection)
            self._drop(connection)
        return None

    async def dial_by(
        self, connecting: Awaitable[StreamPair], peer: PeerId, ticket: Ticket, connect_stripe: Connect | None = None
    ) -> Lane:
        """Open a lane on a connection that the caller makes, such as a proxy's tunnel. Raises StreamLostError."""
        try:
            async with asyncio.timeout(_HANDSHAKE_LIMIT_S):
                connection = await self._send_handshake(peer, ticket, await connecting, connect_stripe)
                return self._begin_stream(connection)
        except (TimeoutError, *GONE) as error:
            raise StreamLostError(f"{peer} does not answer on a direct connection: {error}") from None

    async def is_dialable_at(self, peer: PeerId, ticket: Ticket, host: str) -> bool:
        """Return whether the peer that issued this ticket can be dialled at `host`.

        The test is an empty stream. Only the real peer can end it properly, because that takes the ticket's keys.
        """
        ports = list(dict.fromkeys(port for _, port in ticket.addresses))[:_MAX_TESTED_PORTS]
        ticket_at_host = msgspec.structs.replace(ticket, addresses=tuple((host, port) for port in ports))
        try:
            connection = await self._connect(peer, ticket_at_host)
        except StreamLostError:
            return False

        try:
            connection.send_end()
            async with asyncio.timeout(_DIAL_LIMIT_S):
                end_of_stream = await connection.receive(max_bytes=0)
                return len(end_of_stream) == 0
        except (TimeoutError, ProtocolError, *GONE):
            return False
        finally:
            self._drop(connection)

    async def _connect(self, peer: PeerId, ticket: Ticket) -> Connection:
        """Dial all of a ticket's addresses at once, and return the first connection that is established."""
        winner: Connection | None = None
        dials = [asyncio.create_task(self._dial(peer, ticket, host, port)) for host, port in ticket.addresses]
        try:
            async with asyncio.timeout(_DIAL_LIMIT_S):
                for dial in asyncio.as_completed(dials):
                    with suppress(*GONE):
                        winner = await dial
                        break
        except TimeoutError:
            pass  # No address answered.
        finally:
            for dial in dials:
                dial.cancel()
            for outcome in await asyncio.gather(*dials, return_exceptions=True):
                if isinstance(outcome, Connection) and outcome is not winner:
                    self._drop(outcome)

        if winner is None:
            raise StreamLostError(f"{peer} cannot be dialled directly")
        return winner

    async def _dial(self, peer: PeerId, ticket: Ticket, host: str, port: int) -> Connection:
        connect = partial(asyncio.open_connection, host, port)
        return await self._send_handshake(peer, ticket, await connect(), connect)

    async def _send_handshake(
        self, peer: PeerId, ticket: Ticket, streams: StreamPair, connect_stripe: Connect | None
    ) -> Connection:
        """Play the dialler's side of the handshake. Stripes are offered only if there is a way to open them."""
        reader, writer = streams
        marker = _STRIPES_MARKER if connect_stripe else b""
        with closed_on_error(writer.close):
            own_nonce = marker + os.urandom(ID_BYTES - len(marker))
            writer.write(ticket.id + own_nonce)
            their_nonce = await reader.readexactly(ID_BYTES)

            send_key, receive_key, stripe_key = _derive_keys(ticket.secret, own_nonce + their_nonce)
            connection = Connection(peer, reader, writer, send_key, receive_key)
            if connect_stripe and their_nonce.startswith(marker):
                dial_stripe = partial(self._dial_stripe, connect_stripe, their_nonce)
                connection.stripes = Stripes(connection.socket, stripe_key, self.meter, dial_stripe)
            return self._track(connection)

    def _dial_stripe(self, connect: Connect, listener_nonce: bytes, stripes: Stripes, number: int) -> bool:
        """Begin to open a stripe in the background, unless this peer has too many. Return whether it was begun."""

        async def dial() -> None:
            with suppress(ProtocolError, StreamLostError, *GONE):  # The lane works without this stripe too.
                async with asyncio.timeout(OPEN_LIMIT_S):
                    reader, writer = await connect()
                    with closed_on_error(writer.close):
                        writer.write(listener_nonce + stripes.proof(number))
                        await reader.readexactly(1)
                        stripes.add(number, reader, writer)

        dialled = sum(connection.stripes.wanted for connection in self._open if connection.stripes)
        if dialled >= _MAX_DIALLED_STRIPES:
            return False
        spawn(self._tasks, dial())
        return True

    def _begin_stream(self, connection: Connection) -> Lane:
        """Begin a stream on a connection that this peer dialled. The connection becomes idle when the stream ends."""
        lane = Lane(connection)
        spawn(self._tasks, self._recycle_when_done(lane, connection))
        return lane

    async def _recycle_when_done(self, lane: Lane, connection: Connection) -> None:
        await lane.done
        self._drop_stale()

        idle = self._idle.setdefault(connection.remote, [])
        if connection.is_usable and len(idle) < _MAX_IDLE:
            idle.append(_IdleConnection(monotonic_s(), connection))
        else:
            self._drop(connection)

    def _drop_stale(self) -> None:
        """Close broken and expired idle connections to all peers, since a peer that has left is never dialled again."""
        oldest_s = monotonic_s() - _IDLE_LIMIT_S
        for peer, idle in list(self._idle.items()):
            fresh: list[_IdleConnection] = []
            for since_s, connection in idle:
                if connection.is_usable and since_s > oldest_s:
                    fresh.append(_IdleConnection(since_s, connection))
                else:
                    self._drop(connection)
            if fresh:
                self._idle[peer] = fresh
            else:
                del self._idle[peer]

    # --- accepting ----------------------------------------------------------------------------------------------------

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, first: bytes = b"") -> None:
        """Serve an incoming connection. `first` is the part of its handshake that the caller has read already."""
        spawn(self._tasks, self._accept(reader, writer, first))

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, first: bytes) -> None:
        """Play the listener's side of the handshake, and then serve the connection."""
        try:
            handshake = await self._read_handshake(reader, writer, first)
            # A stripe begins with its lane's nonce, where a new lane has its ticket's id.
            if handshake[:ID_BYTES] in self._stripes_by_nonce:
                self._accept_stripe(handshake, reader, writer)
                return
            issued = self._check_ticket(handshake[:ID_BYTES])
            own_nonce = _STRIPES_MARKER + os.urandom(ID_BYTES - len(_STRIPES_MARKER))
            writer.write(own_nonce)
        except (TimeoutError, *GONE, ProtocolError):
            writer.close()
            return

        their_nonce = handshake[ID_BYTES:]
        receive_key, send_key, stripe_key = _derive_keys(issued.ticket.secret, their_nonce + own_nonce)
        connection = self._track(Connection(issued.peer, reader, writer, send_key, receive_key))
        if their_nonce.startswith(_STRIPES_MARKER):
            connection.stripes = Stripes(connection.socket, stripe_key, self.meter)
            self._stripes_by_nonce[own_nonce] = connection.stripes
        try:
            await self._serve_streams(connection)
        finally:
            self._stripes_by_nonce.pop(own_nonce, None)
            self._drop(connection)

    async def _serve_streams(self, connection: Connection) -> None:
        """Serve the streams of an incoming connection one after another, until it breaks or stays idle."""
        # Wait longer than the dialler keeps an idle connection, so that it is never closed just as a stream begins.
        while connection.is_usable and await connection.wait_for_stream(2 * _IDLE_LIMIT_S):
            lane = Lane(connection)
            # The handler has its own task, so that cancelling it does not end the connection.
            serving = asyncio.ensure_future(self._handle(lane))
            try:
                await asyncio.wait([serving])
            finally:
                serving.cancel()
                lane.close()
            if not serving.cancelled():
                serving.result()
            await lane.done

    async def _handle(self, lane: Lane) -> None:
        """Pass a stream to the handler. Without one it ends at once, which still shows that this peer is dialable."""
        if self._handler is not None:
            await self._handler(lane)

    async def _read_handshake(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, first: bytes) -> bytes:
        evicted = self._pending_handshakes.take(writer, remote_host(writer))
        if evicted is not None:
            evicted.close()
        try:
            async with asyncio.timeout(_HANDSHAKE_LIMIT_S):
                return first + await reader.readexactly(2 * ID_BYTES - len(first))
        finally:
            self._pending_handshakes.release(writer)

    def _check_ticket(self, ticket_id: bytes) -> _IssuedTicket:
        """Return the ticket with this id. Raises ProtocolError if it is not valid, or its peer has too many lanes."""
        issued = self._issued.get(ticket_id)
        if issued is None or issued.until_s <= monotonic_s():
            raise ProtocolError("a lane without a ticket")
        if sum(connection.remote == issued.peer for connection in self._open) >= _MAX_OPEN:
            raise ProtocolError("too many lanes of one peer")
        return issued

    def _accept_stripe(self, handshake: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Add an incoming stripe to its lane, and confirm it. Raises ProtocolError."""
        stripes = self._stripes_by_nonce[handshake[:ID_BYTES]]
        proof = handshake[ID_BYTES:]
        number = proof[0]
        is_full = sum(len(other.open) for other in self._stripes_by_nonce.values()) >= _MAX_ACCEPTED_STRIPES
        if is_full or not hmac.compare_digest(proof, stripes.proof(number)):
            raise ProtocolError("a stripe too many, or one without its lane's key")

        pipe = stripes.add(number, reader, writer)
        pipe.write_soon(bytes([number]))


def _derive_keys(secret: bytes, nonces: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the dialler's sending key, the listener's sending key, and the key that authenticates stripes."""
    keys = HKDF(SHA256(), 3 * KEY_BYTES, salt=nonces, info=b"tapestry lane 1").derive(secret)
    return keys[:KEY_BYTES], keys[KEY_BYTES:-KEY_BYTES], keys[-KEY_BYTES:]

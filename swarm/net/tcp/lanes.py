"""Lanes: direct, encrypted TCP connections on libp2p's port (`port.py`), for the bulk of a round.

libp2p authenticates peers: over one of its streams a peer gets a *ticket* with addresses and a fresh 256-bit secret.
The ticket is as confidential and forward-secret as that stream. Only the two ends know the secret, so a TCP connection
with the ticket's id and keys comes from the peer that got the ticket. Peers behind a NAT or a firewall are reached over
libp2p instead; no part of the protocol depends on lanes.

Lanes save processor time: libp2p's daemon takes about 2 CPU-seconds per GB and end, TLS from Python 1.2, a lane 0.3.

Opening, dialler first:  ticket id (16) | nonce (16)   ->
                                                       <- nonce (16)
Both derive two keys, one per direction, by HKDF-SHA256 from the secret and both nonces. `lane.py` defines the frames
that follow. After a stream has ended, its connection can carry the next one, if that begins soon.

An end that can use stripes (`stripes.py`) begins its nonce with a mark. To releases before 0.10 it is a nonce like any.
"""

import asyncio
import hmac
import os
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import msgspec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import spawn
from swarm.net.tcp.lane import GONE, Connection, Lane
from swarm.net.tcp.rates import LinkMeter
from swarm.net.tcp.stripes import OPEN_LIMIT_S, Stripes
from swarm.net.transport import StreamHandler, StreamLostError, closed_on_error

ID_BYTES = 16
KEY_BYTES = 32
TICKET_LIFETIME_S = 3600.0
MAX_TICKET_BYTES = 4096
_MAX_TICKETS = 4096
_MAX_GREETING = 256
"""The most connections that have not shown a ticket yet; more are refused."""
_GREETING_LIMIT_S = 5.0
_DIAL_LIMIT_S = 2.0
_IDLE_LIMIT_S = 60.0
"""How long the dialler keeps a connection without a stream. Middleboxes forget connections that are silent for long."""
_MAX_IDLE = 4
"""The most idle connections to one peer."""
_MAX_OPEN = 32
"""Connections that one peer may hold to this one."""
_STRIPES_MARKER = b"strp"
_MAX_DIALLED_STRIPES, _MAX_ACCEPTED_STRIPES = 128, 2048
"""Of all lanes together. A home router has to remember each connection."""
StreamPair = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Connect = Callable[[], Awaitable[StreamPair]]
"""Makes a further connection to the same peer, for a stripe."""


class Ticket(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Lets one peer open lanes to another. A ticket is sent over authenticated streams only."""

    id: bytes
    secret: bytes
    addresses: tuple[tuple[str, int], ...]
    """Hosts and ports to try, in order."""


@dataclass(frozen=True)
class _IssuedTicket:
    peer: PeerId
    ticket: Ticket
    until_s: float


class Lanes:
    """This peer's lanes: from peers to which it gave tickets, and to peers that gave it one."""

    def __init__(self) -> None:
        self.meter = LinkMeter()
        self._issued: dict[bytes, _IssuedTicket] = {}
        self._greeting = 0
        self._dropped_bytes = 0
        self._handler: StreamHandler | None = None
        self._idle: dict[PeerId, list[tuple[float, Connection]]] = {}
        self._open: set[Connection] = set()
        self._accepted: dict[bytes, Stripes] = {}
        """The stripes of incoming connections, by this end's nonce."""
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def carried_bytes(self) -> int:
        """Bytes sent and received on all lanes so far."""
        return self._dropped_bytes + sum(connection.carried_bytes for connection in self._open)

    def serve(self, handler: StreamHandler) -> None:
        self._handler = handler

    def ticket_for(self, peer: PeerId, addresses: Sequence[tuple[str, int]]) -> Ticket:
        """A fresh ticket for an authenticated peer. The peer's older tickets stay valid until they expire."""
        now_s = monotonic_s()
        self._issued = {key: given for key, given in self._issued.items() if given.until_s > now_s}
        while len(self._issued) >= _MAX_TICKETS:
            del self._issued[next(iter(self._issued))]
        ticket = Ticket(os.urandom(ID_BYTES), os.urandom(KEY_BYTES), tuple(dict.fromkeys(addresses)))
        self._issued[ticket.id] = _IssuedTicket(peer, ticket, now_s + TICKET_LIFETIME_S)
        return ticket

    async def dial(self, peer: PeerId, ticket: Ticket) -> Lane:
        """A lane to the peer that gave this ticket. Raises StreamLostError if none of its addresses answers."""
        return self.again(peer) or self._begin(await self._connect(peer, ticket))

    async def _connect(self, peer: PeerId, ticket: Ticket) -> Connection:
        """A connection to the first address that answers. All are dialled at once."""
        won: Connection | None = None
        dials = [asyncio.create_task(self._dial(peer, ticket, host, port)) for host, port in ticket.addresses]
        try:
            async with asyncio.timeout(_DIAL_LIMIT_S):
                for dial in asyncio.as_completed(dials):
                    with suppress(*GONE):
                        won = await dial
                        break
        except TimeoutError:
            pass  # no address answered
        finally:
            for dial in dials:
                dial.cancel()
            for ended in await asyncio.gather(*dials, return_exceptions=True):
                if isinstance(ended, Connection) and ended is not won:
                    self._drop(ended)
        if won is None:
            raise StreamLostError(f"{peer} cannot be dialled directly")
        return won

    def again(self, peer: PeerId) -> Lane | None:
        """A lane on an idle connection; None if there is none."""
        idle = self._idle.get(peer, [])
        while idle:
            since_s, connection = idle.pop()
            if connection.is_usable and monotonic_s() - since_s < _IDLE_LIMIT_S:
                return self._begin(connection)
            self._drop(connection)
        return None

    async def dial_by(
        self, made: Awaitable[StreamPair], peer: PeerId, ticket: Ticket, more: Connect | None = None
    ) -> Lane:
        """A lane on a connection made in another way, to the peer that gave this ticket. Raises StreamLostError."""
        try:
            async with asyncio.timeout(_GREETING_LIMIT_S):
                return self._begin(await self._introduce(peer, ticket, await made, more))
        except (TimeoutError, *GONE) as error:
            raise StreamLostError(f"{peer} does not answer on a direct connection: {error}") from None

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, first: bytes = b"") -> None:
        """Serves an incoming connection. `first` is the part of its opening that was read already."""
        spawn(self._tasks, self._accept(reader, writer, first))

    async def answers(self, peer: PeerId, ticket: Ticket, host: str) -> bool:
        """Whether the peer that gave this ticket answers at this host: it must end an empty stream under its keys."""
        ports = list(dict.fromkeys(port for _, port in ticket.addresses))[:_MAX_IDLE]
        here = msgspec.structs.replace(ticket, addresses=tuple((host, port) for port in ports))
        try:
            connection = await self._connect(peer, here)
        except StreamLostError:
            return False
        try:
            connection.send_end()
            async with asyncio.timeout(_DIAL_LIMIT_S):
                return not await connection.receive(0)
        except (TimeoutError, ProtocolError, *GONE):
            return False
        finally:
            self._drop(connection)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        for connection in list(self._open):
            self._drop(connection)

    def _begin(self, connection: Connection) -> Lane:
        """Begins a stream on a connection that this peer dialled. After the stream the connection is idle again."""
        lane = Lane(connection)
        spawn(self._tasks, self._take_back(lane, connection))
        return lane

    async def _take_back(self, lane: Lane, connection: Connection) -> None:
        await lane.done
        # Drops connections that were idle for too long, to all peers: some have left and are never dialled again.
        old_s = monotonic_s() - _IDLE_LIMIT_S
        for peer, idle in list(self._idle.items()):
            kept = [(since_s, one) for since_s, one in idle if one.is_usable and since_s > old_s]
            for each in idle:
                if each not in kept:
                    self._drop(each[1])
            if kept:
                self._idle[peer] = kept
            else:
                del self._idle[peer]
        idle = self._idle.setdefault(connection.remote, [])
        if connection.is_usable and len(idle) < _MAX_IDLE:
            idle.append((monotonic_s(), connection))
        else:
            self._drop(connection)

    def _drop(self, connection: Connection) -> None:
        self._dropped_bytes += connection.carried_bytes if connection in self._open else 0
        self._open.discard(connection)
        self.meter.leave(connection.socket)
        connection.close()

    async def _dial(self, peer: PeerId, ticket: Ticket, host: str, port: int) -> Connection:
        connect = partial(asyncio.open_connection, host, port)
        return await self._introduce(peer, ticket, await connect(), connect)

    def _dial_stripe(self, connect: Connect, nonce: bytes, stripes: Stripes, number: int) -> bool:
        async def dial() -> None:
            with suppress(ProtocolError, StreamLostError, *GONE):  # the lane does without this one
                async with asyncio.timeout(OPEN_LIMIT_S):
                    reader, writer = await connect()
                    with closed_on_error(writer.close):
                        writer.write(nonce + stripes.proof(number))
                        await reader.readexactly(1)
                        stripes.add(number, reader, writer)

        if has_room := sum(each.stripes.wanted for each in self._open if each.stripes) < _MAX_DIALLED_STRIPES:
            spawn(self._tasks, dial())
        return has_room

    def _accept_stripe(self, opening: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        stripes, proof = self._accepted[opening[:ID_BYTES]], opening[ID_BYTES:]
        is_full = sum(len(each.open) for each in self._accepted.values()) >= _MAX_ACCEPTED_STRIPES
        if is_full or not hmac.compare_digest(proof, stripes.proof(proof[0])):
            raise ProtocolError("a stripe too many, or one without its lane's key")
        stripes.add(proof[0], reader, writer).write_soon(proof[:1])

    async def _introduce(self, peer: PeerId, ticket: Ticket, ends: StreamPair, more: Connect | None) -> Connection:
        """The dialler's side of the opening."""
        (reader, writer), mark = ends, _STRIPES_MARKER if more else b""
        with closed_on_error(writer.close):
            nonce = mark + os.urandom(ID_BYTES - len(mark))
            writer.write(ticket.id + nonce)
            answer = await reader.readexactly(ID_BYTES)
            outward, inward, key = _derive_keys(ticket.secret, nonce + answer)
            connection = Connection(peer, reader, writer, outward, inward)
            if more and answer.startswith(mark):
                dial = partial(self._dial_stripe, more, answer)
                connection.stripes = Stripes(connection.socket, key, self.meter, dial)
            return self._track(connection)

    async def _handle(self, lane: Lane) -> None:
        """Hands a stream to the handler. Without one it ends at once, which still shows that this peer is dialable."""
        if self._handler is not None:
            await self._handler(lane)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, first: bytes) -> None:
        try:
            opening = await self._opening(reader, first)
            if opening[:ID_BYTES] in self._accepted:
                self._accept_stripe(opening, reader, writer)
                return
            given, nonce = self._admit(opening[:ID_BYTES]), opening[ID_BYTES:]
            writer.write(answer := _STRIPES_MARKER + os.urandom(ID_BYTES - len(_STRIPES_MARKER)))
        except (TimeoutError, *GONE, ProtocolError):
            writer.close()
            return
        inward, outward, key = _derive_keys(given.ticket.secret, nonce + answer)
        connection = self._track(Connection(given.peer, reader, writer, outward, inward))
        if nonce.startswith(_STRIPES_MARKER):
            connection.stripes = self._accepted[answer] = Stripes(connection.socket, key, self.meter)
        try:
            # Longer than the dialler keeps the connection, so that it is not closed under a stream that begins.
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
        finally:
            self._accepted.pop(answer, None)
            self._drop(connection)

    async def _opening(self, reader: asyncio.StreamReader, first: bytes) -> bytes:
        if self._greeting >= _MAX_GREETING:
            raise ProtocolError("too many connections that have not said who they are")
        self._greeting += 1
        try:
            async with asyncio.timeout(_GREETING_LIMIT_S):
                return first + await reader.readexactly(2 * ID_BYTES - len(first))
        finally:
            self._greeting -= 1

    def _admit(self, ticket_id: bytes) -> _IssuedTicket:
        """Raises ProtocolError for an unknown ticket or too many connections."""
        given = self._issued.get(ticket_id)
        if given is None or given.until_s <= monotonic_s():
            raise ProtocolError("a lane without a ticket")
        if sum(connection.remote == given.peer for connection in self._open) >= _MAX_OPEN:
            raise ProtocolError("too many lanes of one peer")
        return given

    def _track(self, connection: Connection) -> Connection:
        self.meter.watch(connection.socket)
        self._open.add(connection)
        return connection


def _derive_keys(secret: bytes, nonces: bytes) -> tuple[bytes, bytes, bytes]:
    """The dialler's and the listener's sending keys, and the key that opens stripes."""
    keys = HKDF(SHA256(), 3 * KEY_BYTES, salt=nonces, info=b"tapestry lane 1").derive(secret)
    return keys[:KEY_BYTES], keys[KEY_BYTES:-KEY_BYTES], keys[-KEY_BYTES:]

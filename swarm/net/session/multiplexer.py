"""Carries many streams, opened by either end, on one authenticated connection (a *session*).

A session does for a machine without the daemon what a libp2p connection does for others. In particular, it lets a node
open streams to a peer that it cannot dial. Each encrypted frame of the connection is one packet:

    kind (1 byte) | stream number (8) | payload (up to 32 KiB)

The end with the greater peer id opens odd numbers, and the other even ones. Any violation ends the whole session.
"""

import asyncio
import struct
from collections.abc import Mapping
from contextlib import closing, suppress
from functools import partial
from itertools import count
from typing import NoReturn

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.session.handshake import Authenticated
from swarm.net.session.stream import MAX_PAYLOAD_BYTES, Packet, SessionStream
from swarm.net.tasks import Signal, cancel_all, first_of, set_within, spawn
from swarm.net.tcp.lane import GONE
from swarm.net.transport import StreamHandler, StreamLostError

HEADER = struct.Struct("<BQ")
MAX_STREAMS = 160
"""The most open streams of each end: those that `server.py` allows a peer, and some for the transport's own use."""
_HEARTBEAT_S = 10.0
_MAX_MISSED_HEARTBEATS = 4
_FLUSH_LIMIT_S = 0.25


class Session:
    """One end of a session."""

    def __init__(self, me: PeerId, other: Authenticated, handlers: Mapping[str, StreamHandler]) -> None:
        """Take over a connection after its handshake. `handlers` serve incoming streams, by the protocol's name."""
        self.connection = other.connection
        self.remote = other.connection.remote
        self.release = other.release
        self.host = other.host
        self.port = other.port
        self.used_s = monotonic_s()
        """When either end last opened a stream."""
        self.is_closed = False
        self._handlers = handlers
        self._own_parity = int(me > self.remote)
        self._numbers = count(self._own_parity, 2)
        self._streams: dict[int, SessionStream] = {}
        self._serving: set[asyncio.Task[None]] = set()

        self._send_queue: dict[int, None] = {}
        """The streams that may have a packet to send, in the order of their turns."""
        self._sender_signal = Signal()
        self._is_flushed = asyncio.Event()
        self._is_heartbeat_due = False
        self._missed_heartbeats = 0

    @property
    def has_streams(self) -> bool:
        return bool(self._streams)

    def open(self, protocol: str) -> SessionStream:
        """Open a stream, which ends at once if the other end lacks the protocol. Raises StreamLostError."""
        if self.is_closed:
            raise StreamLostError(f"the connection to {self.remote} has ended")
        if self._count_streams(self._own_parity) >= MAX_STREAMS:
            raise StreamLostError(f"{MAX_STREAMS} streams to {self.remote} are open already")
        number = next(self._numbers)
        stream = self._add_stream(number, protocol)
        self._schedule(number)
        return stream

    async def run(self) -> None:
        """Carry the streams until the connection ends, and return once their handlers have ended too."""
        try:
            with closing(self), suppress(ProtocolError, *GONE):
                await first_of(self._receive_packets(), self._send_packets(), self._keep_alive())
            # Handlers may still be reading what has arrived, or storing it, so they end by themselves.
            if self._serving:
                await asyncio.wait(self._serving)
        finally:
            await cancel_all(*self._serving)

    async def flush(self) -> None:
        """Give the queued packets a moment to leave."""
        if not self.is_closed:
            await set_within(self._is_flushed, _FLUSH_LIMIT_S)

    def close(self) -> None:
        self.is_closed = True
        self.connection.abort()
        for number in list(self._streams):
            self._drop_stream(number)

    def _count_streams(self, parity: int) -> int:
        return sum(number % 2 == parity for number in self._streams)

    def _add_stream(self, number: int, protocol: str = "") -> SessionStream:
        stream = SessionStream(self.remote, self.host, partial(self._schedule, number), protocol)
        self._streams[number] = stream
        self.used_s = monotonic_s()
        return stream

    def _drop_stream(self, number: int) -> None:
        self._streams.pop(number).end()
        self._send_queue.pop(number, None)

    # --- sending ------------------------------------------------------------------------------------------------------

    def _schedule(self, number: int) -> None:
        if number in self._streams:
            self._send_queue[number] = None
            self._is_flushed.clear()
            self._sender_signal.fire()

    async def _send_packets(self) -> NoReturn:
        """Write all packets. Only this task does, because a cancelled write would break the connection."""
        while True:
            packet = self._next_packet()
            if packet is None:
                self._is_flushed.set()
                await self._sender_signal.wait()
            else:
                await self.connection.send(packet)

    def _next_packet(self) -> bytes | None:
        if self._is_heartbeat_due:
            self._is_heartbeat_due = False
            return HEADER.pack(Packet.HEARTBEAT, 0)

        while self._send_queue:
            number = next(iter(self._send_queue))
            del self._send_queue[number]
            packet = self._streams[number].next_packet()
            if packet is None:
                continue
            kind, payload = packet
            if kind == Packet.CLOSE:
                self._drop_stream(number)
            else:
                self._send_queue[number] = None
            return HEADER.pack(kind, number) + payload
        return None

    async def _keep_alive(self) -> None:
        """Send heartbeats, and return once the other end has stopped sending or stopped reading.

        This counts intervals rather than seconds, so that a process which was paused does not blame the other end.
        """
        stalled_heartbeats = 0
        while max(self._missed_heartbeats, stalled_heartbeats) < _MAX_MISSED_HEARTBEATS:
            await asyncio.sleep(_HEARTBEAT_S)
            self._missed_heartbeats += 1
            stalled_heartbeats = stalled_heartbeats + 1 if self._is_heartbeat_due else 0
            self._is_heartbeat_due = True
            self._sender_signal.fire()

    # --- receiving ----------------------------------------------------------------------------------------------------

    async def _receive_packets(self) -> None:
        while not self.is_closed:
            packet = await self.connection.receive(HEADER.size + MAX_PAYLOAD_BYTES)
            self._missed_heartbeats = 0
            self._take_packet(packet)
            if packet[0] == Packet.OPEN:
                await asyncio.sleep(0)  # A burst of new streams must take turns with the node's other work.

    def _take_packet(self, packet: memoryview) -> None:
        if len(packet) < HEADER.size:
            raise ProtocolError("a packet without a header")
        kind, number = HEADER.unpack_from(packet)
        payload = packet[HEADER.size :]
        match kind:
            case Packet.HEARTBEAT:
                pass
            case Packet.OPEN:
                self._accept_stream(number, bytes(payload).decode(errors="replace"))
            case Packet.DATA | Packet.CREDIT | Packet.CLOSE if number not in self._streams:
                pass  # This packet and this end's CLOSE have crossed.
            case Packet.DATA:
                self._streams[number].take_data(payload)
            case Packet.CREDIT:
                self._streams[number].take_credit(payload)
            case Packet.CLOSE:
                self._drop_stream(number)
            case _:
                raise ProtocolError(f"a packet of the unknown kind {kind}")

    def _accept_stream(self, number: int, protocol: str) -> None:
        parity = number % 2
        if parity == self._own_parity or number in self._streams:
            raise ProtocolError("a stream with a number that is not free")
        if self._count_streams(parity) >= MAX_STREAMS:
            raise ProtocolError(f"more than {MAX_STREAMS} open streams")

        stream = self._add_stream(number)
        handler = self._handlers.get(protocol)
        # Handlers can outlive their streams, so opening and closing streams quickly must not pile them up.
        if handler is None or len(self._serving) >= MAX_STREAMS:
            stream.close()
        else:
            spawn(self._serving, _serve(handler, stream))


async def _serve(handler: StreamHandler, stream: SessionStream) -> None:
    with closing(stream):
        await handler(stream)

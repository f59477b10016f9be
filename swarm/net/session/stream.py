"""Buffers one stream of a session in both directions, and applies its flow control. This module does no I/O.

A stream is a sequence of bytes, in which each frame follows its length. As in QUIC, the receiver names the offset up to
which the other end may send (its *credit*). A stream that nobody reads therefore takes little memory, and never holds
up the session's other streams.
"""

import struct
from collections.abc import Callable
from enum import IntEnum

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import Signal
from swarm.net.transport import StreamLostError
from swarm.net.wire import KIB

MAX_PAYLOAD_BYTES = 32 * KIB
"""The most data in one packet. Streams take turns by packets, so a vote never waits for a whole chunk."""
INITIAL_WINDOW_BYTES = 256 * KIB
_MAX_WINDOW_BYTES = 2048 * KIB
"""How far a sender may be ahead of the frame that is being read. The window grows only with what has been read."""
_SEND_BUFFER_BYTES = 64 * KIB
_LENGTH = struct.Struct("<I")
_OFFSET = struct.Struct("<Q")


class Packet(IntEnum):
    """The kinds of packet in a session."""

    OPEN = 1
    """Begins a stream. The payload names its protocol."""
    DATA = 2
    CREDIT = 3
    CLOSE = 4
    """Ends a stream in both directions."""
    HEARTBEAT = 5


class SessionStream:
    """A `swarm.net.transport.Stream` that shares a session's connection with others."""

    def __init__(self, remote: PeerId, host: str, wake_sender: Callable[[], None], protocol: str = "") -> None:
        """Create a stream.

        Args:
            wake_sender: Tells the session that `next_packet` may have something new.
            protocol: The protocol to ask for, if this end opens the stream.
        """
        self.remote = remote
        self.is_closed = False
        """Whether this end has closed the stream."""
        self._has_ended = False
        """Whether the session has dropped the stream, so that nothing more is sent or arrives."""
        self._host = host
        self._wake_sender = wake_sender
        self._unsent_protocol = protocol
        self._changed = Signal()

        self._unsent = bytearray()
        self._sent_bytes = 0
        self._send_credit = INITIAL_WINDOW_BYTES

        self._unread = bytearray()
        self._read_bytes = 0
        self._receive_credit = INITIAL_WINDOW_BYTES
        self._has_unsent_credit = False

    def find_host(self) -> str:
        return self._host

    async def send(self, frame: bytes) -> None:
        self._check_open()
        # The whole frame is queued at once, so that neither cancellation nor another sender can split it.
        self._unsent += _LENGTH.pack(len(frame))
        self._unsent += frame
        end_offset = self._sent_bytes + len(self._unsent)
        self._wake_sender()
        while end_offset > self._sent_bytes + self._bufferable_bytes:
            self._check_open()
            await self._changed.wait()

    async def receive(self, max_bytes: int) -> bytearray:
        await self._wait_for_bytes(_LENGTH.size)
        (length,) = _LENGTH.unpack_from(self._unread)
        if length > max_bytes:
            raise ProtocolError(f"a frame of {length} bytes where at most {max_bytes} are allowed")

        end = _LENGTH.size + length
        self._grant_credit(self._read_bytes + end)
        await self._wait_for_bytes(end)
        frame = self._unread[_LENGTH.size : end]
        del self._unread[:end]
        self._read_bytes += end
        return frame

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Do nothing, because all streams of a session share one connection."""

    def close(self) -> None:
        self.is_closed = True
        self._unread.clear()
        del self._unsent[self._bufferable_bytes :]  # The rest belongs to a `send` that has not returned.
        self._changed.fire()
        self._wake_sender()

    @property
    def _bufferable_bytes(self) -> int:
        """How much may be unsent when `send` returns. It all has credit, so a closed stream never waits for more."""
        return min(_SEND_BUFFER_BYTES, self._send_credit - self._sent_bytes)

    async def _wait_for_bytes(self, count: int) -> None:
        while len(self._unread) < count:
            self._check_open()
            await self._changed.wait()

    def _grant_credit(self, needed_offset: int) -> None:
        """Let the other end send a window beyond this offset, unless it still has half of that."""
        window_bytes = min(max(self._read_bytes, INITIAL_WINDOW_BYTES), _MAX_WINDOW_BYTES)
        if self._receive_credit < needed_offset + window_bytes // 2:
            self._receive_credit = needed_offset + window_bytes
            self._has_unsent_credit = True
            self._wake_sender()

    def _check_open(self) -> None:
        if self.is_closed or self._has_ended:
            raise StreamLostError(f"stream with {self.remote} has ended")

    # --- the session's side -------------------------------------------------------------------------------------------

    def next_packet(self) -> tuple[Packet, bytes] | None:
        """Remove and return the next packet's kind and payload, or None if nothing can be sent now."""
        if self._unsent_protocol:
            payload = self._unsent_protocol.encode()
            self._unsent_protocol = ""
            return Packet.OPEN, payload
        if self._has_unsent_credit:
            self._has_unsent_credit = False
            return Packet.CREDIT, _OFFSET.pack(self._receive_credit)

        count = min(len(self._unsent), self._send_credit - self._sent_bytes, MAX_PAYLOAD_BYTES)
        if count:
            payload = bytes(self._unsent[:count])
            del self._unsent[:count]
            self._sent_bytes += count
            self._changed.fire()
            return Packet.DATA, payload
        if self.is_closed and not self._unsent:
            return Packet.CLOSE, b""
        return None

    def take_data(self, payload: memoryview) -> None:
        """Buffer the payload of a DATA packet. Raises ProtocolError if it exceeds the credit."""
        if self.is_closed:
            return
        if self._read_bytes + len(self._unread) + len(payload) > self._receive_credit:
            raise ProtocolError("more data on a stream than its credit allows")
        self._unread += payload
        self._changed.fire()

    def take_credit(self, payload: memoryview) -> None:
        """Apply the payload of a CREDIT packet. Raises ProtocolError if it is malformed."""
        if len(payload) != _OFFSET.size:
            raise ProtocolError("a credit that is no offset")
        (offset,) = _OFFSET.unpack(payload)
        self._send_credit = max(self._send_credit, offset)
        self._wake_sender()

    def end(self) -> None:
        """Note that the session has dropped this stream. Frames that have arrived can still be read."""
        self._has_ended = True
        self._unsent.clear()
        self._changed.fire()

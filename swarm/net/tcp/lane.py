"""One encrypted TCP connection of a lane, and the streams it carries one after another.

Frames are `length (4, little-endian, authenticated) | AES-256-GCM ciphertext and tag`. The nonce is the frame's number
on this connection, in this direction. An empty frame ends a stream. Once both ends have sent an empty frame, the
connection can carry the next stream. That needs no handshake, and keeps the rate that congestion control has found.
Only the dialler begins streams. The length's highest bit marks a frame that comes in pieces (`stripes.py`).
"""

import asyncio
import socket
import struct

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.tcp.pipe import Pipe, select_bbr, take_over
from swarm.net.tcp.rates import is_distant
from swarm.net.tcp.stripes import Stripes
from swarm.net.transport import StreamLostError
from swarm.vector.turns import compute

_TAG_BYTES = 16
_LENGTH = struct.Struct("<I")
_STRIPED = 1 << 31
_NONCE = struct.Struct("<Q4x")
_DRAIN_LIMIT_S = 5.0
_MAX_DRAINED_BYTES = 64 * 1024 * 1024
GONE = (OSError, asyncio.IncompleteReadError, RuntimeError)
"""Errors of a connection that is gone."""


class Connection:
    """Keys and counters of one connection. One stream at a time."""

    def __init__(
        self,
        remote: PeerId,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        send_key: bytes,
        receive_key: bytes,
    ) -> None:
        """Takes the connection over: the reader and the writer must not be used any more."""
        self.remote = remote
        self.socket: socket.socket = writer.get_extra_info("socket")
        self._writer = writer  # kept, because a writer that is dropped closes its transport
        self._pipe: Pipe = take_over(reader, writer)
        self._has_bbr = is_distant(self.socket) and select_bbr(self.socket)  # nearby, BBR only costs processor time
        self.stripes: Stripes | None = None
        """None if the other end knows no stripes, or cannot be dialled again."""
        self._sealing, self._opening = AESGCM(send_key), AESGCM(receive_key)
        self._sent = self._received = 0
        self.carried_bytes = 0
        self._sending = asyncio.Lock()
        """Held from a frame's nonce until it is written, since a thread may encrypt it in between."""
        self._unwritten = 0
        """Frames that the end of a stream would overtake."""
        self._is_torn = False
        """Whether a read was cancelled in the middle of a frame."""

    @property
    def is_usable(self) -> bool:
        has_failed = self._pipe.has_failed or (self.stripes is not None and self.stripes.have_failed)
        return not (self._is_torn or self._unwritten or has_failed)

    async def wait_for_stream(self, limit_s: float) -> bool:
        """Whether the other end begins a stream within the limit."""
        try:
            async with asyncio.timeout(limit_s):
                await self._pipe.readable()
        except (TimeoutError, *GONE):
            return False
        return True

    async def send(self, frame: bytes) -> None:
        """Raises OSError or RuntimeError when the connection is gone."""
        self._unwritten += 1
        try:
            async with self._sending:
                if self.stripes is not None and not self._has_bbr and self.stripes.should_stripe(len(frame)):
                    sealed = await compute(len(frame), self._seal, frame, _STRIPED)
                    await self._pipe.write(sealed[: _LENGTH.size])
                    await self.stripes.write(self._pipe, sealed[_LENGTH.size :])
                else:
                    await self._pipe.write_alone(await compute(len(frame), self._seal, frame))
        except (asyncio.CancelledError, *GONE):
            self.close()  # the frame's nonce may be used up
            raise
        finally:
            self._unwritten -= 1
        await self._pipe.writable()

    def send_end(self) -> None:
        """Ends this side of the current stream, without waiting."""
        self._pipe.write_soon(self._seal(b""))

    async def receive(self, max_bytes: int) -> memoryview:
        """The next frame; empty at the end of the stream.

        Raises:
            ProtocolError: the frame is too long, or not sealed by the other end.
            OSError: the connection is gone.
        """
        head = await self._pipe.read(_LENGTH.size)
        self._is_torn = True
        (length,) = _LENGTH.unpack(head)
        if stripes := self.stripes if length & _STRIPED else None:
            length -= _STRIPED
        if length > max_bytes:
            raise ProtocolError(f"a frame of {length} bytes where at most {max_bytes} are allowed")
        sealed, frame = _buffer(length + _TAG_BYTES), _buffer(length)
        await (stripes.read_into(self._pipe, sealed) if stripes else self._pipe.read_into(sealed))
        try:
            await compute(length, self._opening.decrypt_into, _NONCE.pack(self._received), sealed, head, frame)
        except InvalidTag:
            raise ProtocolError("a frame on a lane that its peer did not seal") from None
        self._received += 1
        self.carried_bytes += len(head) + len(sealed)
        self._is_torn = False
        return frame

    async def drain(self) -> None:
        """Reads the rest of a stream until the other end has ended it too. If that fails, closes the connection."""
        left = _MAX_DRAINED_BYTES
        await asyncio.sleep(0)  # a reader that was cancelled with its stream lets go first
        if self._pipe.has_reader:
            self.close()
            return
        try:
            async with asyncio.timeout(_DRAIN_LIMIT_S):
                while frame := await self.receive(left):
                    left -= len(frame)
        except (TimeoutError, ProtocolError, *GONE):
            self.close()

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Limits the sending rate from now on."""
        self._pipe.limit_rate(bytes_per_s)
        if self.stripes is not None:
            self.stripes.limit_bytes_per_s = bytes_per_s

    def close(self) -> None:
        self._is_torn = True
        self._writer.close()
        if self.stripes is not None:
            self.stripes.close()

    def _seal(self, frame: bytes, flag: int = 0) -> memoryview:
        length = _LENGTH.pack(len(frame) | flag)
        sealed = _buffer(_LENGTH.size + len(frame) + _TAG_BYTES)
        sealed[: _LENGTH.size] = length
        self._sealing.encrypt_into(_NONCE.pack(self._sent), frame, length, sealed[_LENGTH.size :])
        self._sent += 1
        self.carried_bytes += len(sealed)
        return sealed


def _buffer(size_bytes: int) -> memoryview:
    return np.empty(size_bytes, np.uint8).data  # a bytearray would be cleared first


class Lane:
    """A `swarm.net.transport.Stream` on a connection."""

    def __init__(self, connection: Connection) -> None:
        self._connection, self.remote = connection, connection.remote
        self._is_closed = False
        self._has_ended = False
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Set once both ends have ended the stream, or the connection is closed."""
        self._draining: asyncio.Task[None] | None = None

    async def send(self, frame: bytes) -> None:
        if self._is_closed:
            raise StreamLostError(f"lane to {self.remote} is closed")
        try:
            await self._connection.send(frame)
        except GONE as error:
            raise StreamLostError(f"lane to {self.remote}: {error}") from None

    async def receive(self, max_bytes: int) -> memoryview:
        if self._is_closed or self._has_ended:
            raise StreamLostError(f"lane from {self.remote} has ended")
        try:
            frame = await self._connection.receive(max_bytes)
        except GONE as error:
            raise StreamLostError(f"lane from {self.remote} ended: {type(error).__name__}") from None
        if not frame:
            self._has_ended = True
            raise StreamLostError(f"lane from {self.remote} has ended")
        return frame

    def limit_rate(self, bytes_per_s: int | None) -> None:
        self._connection.limit_rate(bytes_per_s)

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        if not self._connection.is_usable:
            self._connection.close()
        else:
            self._connection.send_end()
            if not self._has_ended:
                self._draining = asyncio.get_running_loop().create_task(self._drain())
                return
        self._finish()

    async def _drain(self) -> None:
        try:
            await self._connection.drain()
        finally:
            self._finish()

    def _finish(self) -> None:
        if not self.done.done():
            self.done.set_result(None)

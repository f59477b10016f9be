"""Encrypts messages (frames) on one direct TCP connection, which carries streams, called *lanes*, one after another.

A frame is its length in four little-endian bytes, followed by its AES-256-GCM ciphertext and tag. The tag also covers
the length, whose highest bit marks a frame that is spread over extra connections, called stripes (`stripes.py`). The
nonce is the number of frames sent so far in this direction, so none can be repeated, reordered or dropped unnoticed.

An empty frame ends a stream. Once both ends have sent one, the dialler may begin the next stream on the same
connection. That saves a handshake, and keeps the rate that congestion control has found.
"""

import asyncio
import socket
import struct

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.tcp.bbr import select_bbr
from swarm.net.tcp.pipe import Pipe, take_over
from swarm.net.tcp.rates import is_distant
from swarm.net.tcp.stripes import Stripes
from swarm.net.transport import StreamLostError
from swarm.vector.threads import compute

_TAG_BYTES = 16
_LENGTH = struct.Struct("<I")
_STRIPED = 1 << 31
_NONCE = struct.Struct("<Q4x")
_DRAIN_LIMIT_S = 5.0
_MAX_DRAINED_BYTES = 64 * 1024 * 1024
GONE = (OSError, asyncio.IncompleteReadError, RuntimeError)
"""The errors that mean that a connection is gone. uvloop raises RuntimeError for a closed one."""


def remote_host(writer: asyncio.StreamWriter) -> str:
    """Return the IP address of a connection's other end, or an empty string if it has been reset already."""
    address = writer.get_extra_info("peername")
    return address[0] if address else ""


class Connection:
    """An encrypted connection to one peer, with its keys and frame counters. It carries one stream at a time."""

    def __init__(
        self,
        remote: PeerId,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        send_key: bytes,
        receive_key: bytes,
    ) -> None:
        """Take over a connection after its handshake. The caller must not use the reader or the writer afterwards."""
        self.remote = remote
        self.socket: socket.socket = writer.get_extra_info("socket")
        self._writer = writer  # A writer that is garbage-collected would close its transport.
        self._pipe: Pipe = take_over(reader, writer)
        # Over short distances, BBR only costs processor time.
        self._has_bbr = is_distant(self.socket) and select_bbr(self.socket)
        self.stripes: Stripes | None = None
        """The connection's stripes, or None if the other end does not support them or cannot be dialled again."""
        self._send_cipher = AESGCM(send_key)
        self._receive_cipher = AESGCM(receive_key)
        self._sent_frames = 0
        self._received_frames = 0
        self.carried_bytes = 0
        self._sending = asyncio.Lock()
        """Held while a frame is encrypted, possibly in a thread, and written, so that frames leave in nonce order."""
        self._unwritten = 0
        """The number of frames waiting to be written, which the end of a stream would overtake."""
        self._is_torn = False
        """Whether the connection is closed, or a read has stopped in the middle of a frame."""

    @property
    def is_usable(self) -> bool:
        """Whether the connection is intact and between frames, so that a stream can end or begin cleanly."""
        has_failed = self._pipe.has_failed or (self.stripes is not None and self.stripes.have_failed)
        return not (self._is_torn or self._unwritten or has_failed)

    async def wait_for_stream(self, limit_s: float) -> bool:
        """Wait for the other end to begin a stream, and return whether it did so in time."""
        try:
            async with asyncio.timeout(limit_s):
                await self._pipe.readable()
        except (TimeoutError, *GONE):
            return False
        return True

    async def send(self, frame: bytes) -> None:
        """Encrypt and send one frame. Raises OSError or RuntimeError if the connection is gone."""
        self._unwritten += 1
        try:
            async with self._sending:
                if self.stripes is not None and not self._has_bbr and self.stripes.should_stripe(len(frame)):
                    encrypted = await compute(len(frame), self._seal, frame, _STRIPED)
                    await self._pipe.write(encrypted[: _LENGTH.size])
                    await self.stripes.write(self._pipe, encrypted[_LENGTH.size :])
                else:
                    await self._pipe.write_frame(await compute(len(frame), self._seal, frame))
        except (asyncio.CancelledError, *GONE):
            self.close()  # The frame may have used up its nonce, so the other end could decrypt no later one.
            raise
        finally:
            self._unwritten -= 1
        await self._pipe.writable()

    def send_end(self) -> None:
        """End this side of the current stream, without waiting."""
        self._pipe.write_soon(self._seal(b""))

    async def receive(self, max_bytes: int) -> memoryview:
        """Receive and decrypt the next frame, which is empty at the end of a stream.

        Raises:
            ProtocolError: The frame is too long, or was not encrypted by the other end.
            OSError: The connection is gone.
        """
        header = await self._pipe.read(_LENGTH.size)
        self._is_torn = True  # This stays set if the rest of the frame fails or is cancelled.
        (length,) = _LENGTH.unpack(header)
        stripes = self.stripes if length & _STRIPED else None
        if stripes is not None:
            length -= _STRIPED
        if length > max_bytes:
            raise ProtocolError(f"a frame of {length} bytes where at most {max_bytes} are allowed")

        encrypted = _allocate(length + _TAG_BYTES)
        frame = _allocate(length)
        if stripes is not None:
            await stripes.read_into(self._pipe, encrypted)
        else:
            await self._pipe.read_into(encrypted)

        nonce = _NONCE.pack(self._received_frames)
        try:
            await compute(length, self._receive_cipher.decrypt_into, nonce, encrypted, header, frame)
        except InvalidTag:
            raise ProtocolError("a frame on a lane that its peer did not seal") from None
        self._received_frames += 1
        self.carried_bytes += len(header) + len(encrypted)
        self._is_torn = False
        return frame

    async def drain(self) -> None:
        """Discard the rest of a stream until the other end has ended it too, or close the connection if that fails."""
        await asyncio.sleep(0)  # Let a reader that was cancelled with its stream finish first.
        if self._pipe.has_reader:
            self.close()
            return

        left_bytes = _MAX_DRAINED_BYTES
        try:
            async with asyncio.timeout(_DRAIN_LIMIT_S):
                while frame := await self.receive(left_bytes):
                    left_bytes -= len(frame)
        except (TimeoutError, ProtocolError, *GONE):
            self.close()

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Limit the sending rate from now on, or lift the limit with None."""
        self._pipe.limit_rate(bytes_per_s)
        if self.stripes is not None:
            self.stripes.limit_bytes_per_s = bytes_per_s

    def close(self) -> None:
        self._is_torn = True
        self._writer.close()
        if self.stripes is not None:
            self.stripes.close()

    def abort(self) -> None:
        """Close without waiting for buffered bytes, which a peer that has stopped reading would never take."""
        self._writer.transport.abort()
        self.close()

    def _seal(self, frame: bytes, flag: int = 0) -> memoryview:
        """Encrypt a frame under the next nonce, and return it with its length in front."""
        header = _LENGTH.pack(len(frame) | flag)
        encrypted = _allocate(_LENGTH.size + len(frame) + _TAG_BYTES)
        encrypted[: _LENGTH.size] = header
        self._send_cipher.encrypt_into(_NONCE.pack(self._sent_frames), frame, header, encrypted[_LENGTH.size :])
        self._sent_frames += 1
        self.carried_bytes += len(encrypted)
        return encrypted


def _allocate(size_bytes: int) -> memoryview:
    """Return uninitialised memory. A bytearray would be filled with zeros first."""
    return np.empty(size_bytes, np.uint8).data


class Lane:
    """One `swarm.net.transport.Stream` on a connection. Closing it leaves the connection ready for the next."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.remote = connection.remote
        self._is_closed = False
        """Whether this end has ended the stream."""
        self._has_ended = False
        """Whether the other end has ended the stream."""
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Set once both ends have ended the stream, or the connection is closed."""
        self._draining: asyncio.Task[None] | None = None

    def find_host(self) -> str:
        """Return an empty string. Only joins need the other end's address, and they do not use lanes."""
        return ""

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
        """End the stream. If the other end is still sending, its remaining frames are discarded in the background."""
        if self._is_closed:
            return
        self._is_closed = True
        if not self._connection.is_usable:
            self._connection.close()
            self._finish()
            return

        self._connection.send_end()
        if self._has_ended:
            self._finish()
        else:
            self._draining = asyncio.get_running_loop().create_task(self._drain())

    async def _drain(self) -> None:
        try:
            await self._connection.drain()
        finally:
            self._finish()

    def _finish(self) -> None:
        if not self.done.done():
            self.done.set_result(None)

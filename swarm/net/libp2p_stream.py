"""Sends and receives length-prefixed messages (frames) on one libp2p stream.

To this process, such a stream is a local socket to p2pd, the libp2p daemon.
"""

import asyncio
import struct
from collections.abc import Callable
from contextlib import suppress

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.tcp.pipe import take_over
from swarm.net.transport import StreamLostError

_LENGTH = struct.Struct("<I")
_LINGER_S = 0.25
_GONE = (OSError, RuntimeError)
"""uvloop raises RuntimeError for a write on a closed transport."""


class LibP2PStream:
    """A `swarm.net.transport.Stream` that p2pd carries to another peer."""

    def __init__(self, remote: PeerId, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Take over a connection to p2pd. The caller must not use the reader or the writer afterwards."""
        self.remote = remote
        self.find_host: Callable[[], str] = lambda: ""
        """Looks up the other end's IP address on demand, because parsing it takes longer than most requests."""
        self._writer = writer  # A writer that is garbage-collected would close its transport.
        self._pipe = take_over(reader, writer)
        self._has_sent_last = False
        """Whether this end has sent a frame since it last began to receive one."""
        self._lingering: asyncio.Task[None] | None = None

    async def send(self, frame: bytes) -> None:
        self._check_open()
        try:
            await self._pipe.write(_LENGTH.pack(len(frame)), frame)
        except _GONE as error:
            raise StreamLostError(f"stream to {self.remote} ended: {type(error).__name__}") from None
        self._has_sent_last = True

    async def receive(self, max_bytes: int) -> bytes | bytearray:
        self._check_open()
        self._has_sent_last = False
        try:
            (length,) = _LENGTH.unpack(await self._pipe.read(_LENGTH.size))
            if length > max_bytes:
                raise ProtocolError(f"a frame of {length} bytes where at most {max_bytes} are allowed")
            return await self._pipe.read(length)
        except _GONE as error:
            raise StreamLostError(f"stream from {self.remote} ended: {type(error).__name__}") from None

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Do nothing, because all streams to a peer share one of the daemon's connections."""

    def close(self) -> None:
        """Close the stream. If this end has just sent a frame, first give the other end a moment to close.

        p2pd may reset a stream while closing it, and the other daemon then drops what it has not delivered yet.
        """
        if self._lingering is not None:
            return
        if self._has_sent_last and not (self._pipe.has_reader or self._pipe.has_failed or _is_stopping()):
            self._lingering = asyncio.create_task(self._linger())
            self._lingering.add_done_callback(lambda _: self._writer.close())
        else:
            self._writer.close()

    async def _linger(self) -> None:
        with suppress(*_GONE):
            async with asyncio.timeout(_LINGER_S):
                await self._pipe.readable()

    def _check_open(self) -> None:
        if self._lingering is not None:
            raise StreamLostError(f"stream to {self.remote} is closed")


def _is_stopping() -> bool:
    """Return whether the event loop may end before a new task gets to run."""
    try:
        task = asyncio.current_task()
    except RuntimeError:  # The garbage collector can close a coroutine when there is no loop.
        return True
    return task is None or task.cancelling() > 0

"""Length-prefixed frames on one libp2p stream, which is a local connection to p2pd."""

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
    def __init__(self, remote: PeerId, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Takes the connection over: the reader and the writer must not be used any more."""
        self.remote = remote
        self.find_host: Callable[[], str] = str
        """Called only for joins, since parsing an address takes longer than most requests."""
        self._writer = writer  # kept, because a writer that is dropped closes its transport
        self._pipe = take_over(reader, writer)
        self._has_sent_last = False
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
        """Does nothing, because the daemon's connection carries all streams to a peer."""

    def close(self) -> None:
        """After a frame, gives the other end a moment to close first.

        p2pd may reset a stream while it closes it, and the other daemon then drops what it has not passed on yet.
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
    """Whether the loop may end before a new task has run."""
    with suppress(RuntimeError):  # the garbage collector closes a coroutine without a loop
        return (task := asyncio.current_task()) is None or task.cancelling() > 0
    return True

"""Reads and writes the bytes of one asyncio transport with as few copies and wake-ups as possible.

Pipes carry the connections on which a round sends its bulk data, and a *frame* is one message on such a connection.
asyncio's `StreamReader` collects data in pieces, pauses at 128 KiB, and moves the rest of its buffer at every read, so
a frame of 256 KiB costs four copies and several wake-ups. A `Pipe` instead handles reads by their size:

- A *short read* (`read`) is served from a small read-ahead buffer.
- A *long read* (`read_into`) receives its bytes directly into their final buffer, and wakes the reader once.
- A frame of megabytes bypasses the transport. The kernel copies bytes in the thread that sends or receives them, so a
  worker thread transfers such a frame while the event loop continues.

A cancelled read may have consumed bytes, so its stream must be closed.
"""

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Literal, cast

from swarm.clock import monotonic_s
from swarm.net.tcp.pacing import HAS_SEND_LIMITS, ReadPauser, SendLimits
from swarm.platform.sockets import SocketTransfer
from swarm.vector.threads import THREADED_FROM_BYTES

_READ_AHEAD_BYTES = 64 * 1024
"""The size of the read-ahead buffer. When it is full, the other end has to wait."""
_WRITE_BUFFER_BYTES = 128 * 1024
_UNSENT_BYTES = 64 * 1024
"""The most unsent bytes that the kernel may queue for a connection.

With a longer queue, a round's connections would finish at different times while the kernel drains it, and
`swarm.reduce.pacing` could no longer even them out.
"""
_LARGE_FRAME_BYTES = 2**20
_UNSENT_SHARE_OF_LARGE_FRAME = 0.5
"""The share of a large frame that may be queued instead. Connections are evened out only by whole frames anyway, and
the longer queue saves dozens of wake-ups for each frame."""

_TRANSFER_THREADS = ThreadPoolExecutor(2**16, "frames")
"""The threads for large frames, at most two for each connection. The pool is effectively unbounded, because frames that
wait for a slow peer must not hold up the others."""
_POLL_EVERY_MS = 100


def take_over(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Pipe:
    """Turn an asyncio stream into a `Pipe`, keeping its unread bytes. Neither argument may be used afterwards."""
    buffered = cast(bytearray, reader._buffer)  # pyright: ignore[reportAttributeAccessIssue] (asyncio has no public way)
    received = bytes(buffered)
    buffered.clear()
    return Pipe(cast(asyncio.Transport, writer.transport), received, has_ended=reader.at_eof())


class Pipe(asyncio.BufferedProtocol):
    """A byte stream on one connected transport. It supports one reader at a time, and any number of writers."""

    def __init__(self, transport: asyncio.Transport, received: bytes, *, has_ended: bool) -> None:
        """Take over a transport, from which the bytes in `received` have already been read."""
        self._transport = transport
        self._error: Exception | None = None
        sock: socket.socket | None = transport.get_extra_info("socket")
        is_tcp = sock is not None and sock.family in (socket.AF_INET, socket.AF_INET6)
        self._tcp = sock if is_tcp else None

        self._read_ahead = memoryview(bytearray(max(2 * len(received), _READ_AHEAD_BYTES)))
        """The buffer for short reads. Its unread bytes are those from `_unread_start` to `_unread_stop`."""
        self._read_ahead[: len(received)] = received
        self._unread_start = 0
        self._unread_stop = len(received)
        self._short_read_bytes = 0
        """The number of buffered bytes that the current short read waits for."""
        self._long_read_target: memoryview | None = None
        """The memory that the current long read still has to fill, or None if there is no long read."""
        self._read_waiter: asyncio.Future[None] | None = None
        self._pauser = ReadPauser(transport)

        self._write_waiters: list[asyncio.Future[None]] = []
        self._may_write = True
        self._send_limits = SendLimits(self._tcp) if self._tcp is not None and HAS_SEND_LIMITS else None

        if has_ended or transport.is_closing():
            self._error = ConnectionResetError("the other end has left")
            return
        transport.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES)
        self.allow_unsent(_UNSENT_BYTES)
        transport.set_protocol(self)
        transport.resume_reading()  # The previous protocol may have paused it.

    @property
    def has_reader(self) -> bool:
        """Whether a read is waiting for data."""
        return self._read_waiter is not None

    @property
    def has_failed(self) -> bool:
        """Whether the other end, or this one, has closed the connection."""
        return self._error is not None or self._transport.is_closing()

    # --- reading ------------------------------------------------------------------------------------------------------

    async def read(self, count: int) -> bytes | bytearray:
        """Read exactly `count` bytes. Raises OSError if the other end leaves before they have arrived."""
        if count > len(self._read_ahead):
            data = bytearray(count)
            await self.read_into(memoryview(data))
            return data

        buffered = self._unread_stop - self._unread_start
        if buffered < count:
            # Move the unread bytes to the front, so that the rest fits behind them.
            self._read_ahead[:buffered] = self._read_ahead[self._unread_start : self._unread_stop]
            self._unread_start = 0
            self._unread_stop = buffered
            self._short_read_bytes = count
            await self._wait_for_data()

        start = self._unread_start
        self._unread_start += count
        return bytes(self._read_ahead[start : start + count])

    async def read_into(self, target: memoryview) -> None:
        """Fill `target` with the next bytes. Raises OSError if the other end leaves before they have arrived."""
        buffered = min(self._unread_stop - self._unread_start, len(target))
        target[:buffered] = self._read_ahead[self._unread_start : self._unread_start + buffered]
        self._unread_start += buffered
        if buffered == len(target):
            return

        self._unread_start = self._unread_stop = 0
        if self._needs_thread(target) and self._pauser.is_link_fast:
            await self._read_in_thread(target[buffered:])
        else:
            self._long_read_target = target[buffered:]
            self._pauser.begin_read()
            await self._wait_for_data()

    async def readable(self) -> None:
        """Wait until there is something to read. Raises OSError if the other end is gone."""
        if self._unread_start == self._unread_stop:
            self._unread_start = self._unread_stop = 0
            self._short_read_bytes = 1
            await self._wait_for_data()

    async def _wait_for_data(self) -> None:
        """Wait until `buffer_updated` has completed the current short or long read."""
        if self._error is not None:
            raise self._error
        assert self._read_waiter is None, "two reads at once"
        self._read_waiter = asyncio.get_running_loop().create_future()
        self._transport.resume_reading()
        try:
            await self._read_waiter
        finally:
            self._read_waiter = None
            self._long_read_target = None
            self._short_read_bytes = 0
            self._pauser.end_read()

    # --- writing ------------------------------------------------------------------------------------------------------

    async def write(self, *parts: bytes | bytearray | memoryview) -> None:
        """Hand the parts to the transport, and wait while it is full. Raises OSError if the other end is gone."""
        self._prepare_write()
        self._transport.writelines(parts)
        await self.writable()

    async def write_frame(self, data: memoryview) -> None:
        """Write one frame, in a thread if it is large. The caller should await `writable` afterwards.

        Nothing else may be written until this returns, or at all if it is cancelled.
        """
        self._prepare_write()
        is_large = len(data) >= _LARGE_FRAME_BYTES
        self.allow_unsent(int(_UNSENT_SHARE_OF_LARGE_FRAME * len(data)) if is_large else _UNSENT_BYTES)
        # A thread writes straight to the socket, so it would overtake bytes that the transport has buffered.
        if self._needs_thread(data) and not self._transport.get_write_buffer_size():
            await self._transfer_in_thread(data, "send")
        else:
            self._transport.write(data)

    def write_soon(self, *parts: bytes | bytearray | memoryview) -> None:
        """Write without waiting or raising errors, for example to send the last frame of a stream."""
        if not self.has_failed:
            self._transport.writelines(parts)

    async def writable(self) -> None:
        """Wait until the transport's buffer has space again."""
        if not self._may_write:
            waiter = asyncio.get_running_loop().create_future()
            self._write_waiters.append(waiter)
            await waiter

    def allow_unsent(self, size_bytes: int) -> None:
        """Set how many unsent bytes the kernel may queue, where the system supports that."""
        if self._send_limits is not None and not self.has_failed:
            self._send_limits.allow_unsent(size_bytes)

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Limit the kernel's sending rate, or lift the limit with None, where the system supports that."""
        if self._send_limits is not None and not self._transport.is_closing():
            self._send_limits.limit_rate(bytes_per_s)

    def _prepare_write(self) -> None:
        if self.has_failed:
            raise self._error or ConnectionResetError("the stream is closed")
        if self._send_limits is not None:
            self._send_limits.before_write()

    # --- frames of megabytes, in worker threads -----------------------------------------------------------------------

    def _needs_thread(self, data: memoryview) -> bool:
        return len(data) >= THREADED_FROM_BYTES and self._tcp is not None and not self.has_failed

    async def _read_in_thread(self, target: memoryview) -> None:
        began_s = monotonic_s()
        self._transport.pause_reading()
        await self._transfer_in_thread(target, "receive")
        self._pauser.seconds_per_byte = (monotonic_s() - began_s) / len(target)
        if not self._transport.is_closing():
            self._transport.resume_reading()

    async def _transfer_in_thread(self, data: memoryview, direction: Literal["receive", "send"]) -> None:
        """Receive or send all of `data` in a worker thread. Raises OSError."""
        assert self._tcp is not None
        transfer = SocketTransfer(self._tcp.fileno(), direction)
        stop = threading.Event()
        future = _TRANSFER_THREADS.submit(self._transfer, transfer, data, stop)
        future.add_done_callback(lambda _: transfer.close())
        try:
            await asyncio.wrap_future(future)
        finally:
            stop.set()  # Threads cannot be cancelled, so this tells it to stop.

    def _transfer(self, transfer: SocketTransfer, remaining: memoryview, stop: threading.Event) -> None:
        """Do the blocking work of `_transfer_in_thread`, until it is done or `stop` is set."""
        while remaining and not stop.is_set():
            if self._transport.is_closing():
                raise ConnectionResetError("the connection is closed")
            if not transfer.wait(_POLL_EVERY_MS):
                continue
            with suppress(BlockingIOError):
                count = transfer.move(remaining)
                if not count:
                    raise ConnectionResetError("the other end has left")
                remaining = remaining[count:]

    # --- callbacks of asyncio's BufferedProtocol ----------------------------------------------------------------------

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the memory into which the transport receives next."""
        if self._long_read_target is not None:
            return self._long_read_target
        return self._read_ahead[self._unread_stop :]

    def buffer_updated(self, nbytes: int) -> None:
        """Account for the bytes that the transport has received, and wake the reader if its read is complete."""
        if self._long_read_target is not None:
            unfilled = self._long_read_target[nbytes:]
            if self._tcp is not None:
                self._pauser.note_arrival(nbytes, len(unfilled))
            is_complete = len(unfilled) == 0
            self._long_read_target = None if is_complete else unfilled
        else:
            self._unread_stop += nbytes
            is_complete = self._unread_stop - self._unread_start >= self._short_read_bytes

        has_no_space = self._long_read_target is None and self._unread_stop == len(self._read_ahead)
        if has_no_space:
            self._transport.pause_reading()
        if is_complete and self._read_waiter is not None and not self._read_waiter.done():
            self._read_waiter.set_result(None)

    def eof_received(self) -> bool:
        self._fail(ConnectionResetError("the other end has left"))
        return True  # Keep the transport open for data that has not been sent yet.

    def connection_lost(self, exc: Exception | None) -> None:
        error = exc or ConnectionResetError("the connection is closed")
        self._fail(error)
        for waiter in self._write_waiters:
            if not waiter.done():
                waiter.set_exception(error)
        # The transport and this pipe refer to each other until the garbage collector runs, so shrink the buffer now.
        self._read_ahead = memoryview(bytearray(self._read_ahead[self._unread_start : self._unread_stop]))
        self._unread_start = 0
        self._unread_stop = len(self._read_ahead)

    def pause_writing(self) -> None:
        self._may_write = False

    def resume_writing(self) -> None:
        self._may_write = True
        for waiter in self._write_waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._write_waiters.clear()

    def _fail(self, error: Exception) -> None:
        if self._error is None:
            self._error = error
        if self._read_waiter is not None and not self._read_waiter.done():
            self._read_waiter.set_exception(self._error)

"""Reads and writes the bytes of one asyncio transport with as few copies and wake-ups as possible.

asyncio's `StreamReader` collects data in pieces, pauses at 128 KiB, and moves the rest of its buffer at every read, so
a frame of 256 KiB costs four copies and several wake-ups. A `Pipe` instead handles reads by their size:

- A short read is served from a small read-ahead buffer.
- A long read receives its bytes directly into their final buffer, and wakes the reader once. On a slow link it pauses
  between packets. SO_RCVLOWAT would do the same, but makes the kernel acknowledge every second packet.
- A frame of megabytes bypasses the transport. The kernel copies bytes in the thread that sends or receives them, so a
  worker thread transfers such a frame while the event loop continues.

A cancelled read may have consumed bytes, so its stream must be closed.

Pipes carry *lanes*, the direct connections on which a round sends its bulk data to many peers at once. A *frame* is one
message on such a connection.
"""

import asyncio
import os
import select
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from typing import cast

from swarm.clock import monotonic_s
from swarm.vector.threads import THREADED_FROM_BYTES

_RESTART_EVERY_S = 8.0
_NAME_BYTES = 16
"""Linux's TCP_CA_NAME_MAX."""
_AHEAD_BYTES = 64 * 1024
"""The size of the read-ahead buffer. When it is full, the other end has to wait."""
_WRITE_BUFFER_BYTES = 128 * 1024
_UNSENT_BYTES = 64 * 1024
"""The most unsent bytes that the kernel may queue for a connection.

With a longer queue, lanes would finish at different times while the kernel drains it, and `swarm.reduce.pacing` could
no longer even them out.
"""
_LARGE_BYTES = 2**20
_UNSENT_OF_LARGE = 0.5
"""The share of a large frame that may be queued instead. Lanes are evened out only by whole frames anyway, and the
longer queue saves dozens of wake-ups for each frame."""
_TCP_NOTSENT_LOWAT = 25
_SO_MAX_PACING_RATE = 47
"""Linux's numbers for two socket options that Python 3.11 has no names for."""
_CAN_BE_PACED = sys.platform == "linux"
_MAX_PACED_BYTES_PER_S = 2**31 - 1
"""The pacing rate that stands for no limit."""

# On a slow link, a long read pauses until about `_PAUSE_BYTES` have arrived. Without pauses, acknowledgements take 2 %
# of a link that is busy in both directions, and waking this process for every packet costs even more.
_PAUSE_BYTES = 32 * 1024
"""This fits into any receive window. A pause that filled the window would slow a fast link down, which would then seem
to need pauses."""
_MIN_PAUSE_S = 0.008
_MAX_PAUSE_S = 0.035
"""This stays below the 40 ms after which the kernel acknowledges on its own timer."""

_TRANSFER_THREADS = ThreadPoolExecutor(2**16, "frames")
"""The threads for large frames, at most two for each connection. The pool is effectively unbounded, because frames that
wait for a slow peer must not hold up the others."""
_POLL_EVERY_MS = 100


class BbrRestarter:
    """Periodically restarts BBR on one connection, so that BBR does not stall all lanes of a round at the same time.

    Every ten seconds, BBR sends almost nothing for 0.2 seconds, to measure the round trip without a queue. Lanes that
    began together do this together, and their link stands idle. A restarted BBR instead adopts the shortest round trip
    that TCP has seen within five minutes, which covers the pauses between rounds, so its next measurement is again ten
    seconds away.

    A restart also makes BBR probe for its rate again, at up to three times the previous one. This is harmless only for
    lanes with a rate limit, so only those are restarted.
    """

    def __init__(self, tcp: socket.socket) -> None:
        self._tcp = tcp
        self._began_s = monotonic_s()

    def restart_if_due(self) -> None:
        """Restart BBR if it is time to. Call this before each write to a connection with a rate limit."""
        now_s = monotonic_s()
        if now_s - self._began_s >= _RESTART_EVERY_S:
            self._began_s = now_s
            with suppress(OSError):  # The connection is gone, which the next write will report.
                if _congestion_control(self._tcp) == b"bbr" and _can_return_to_bbr():
                    _restart_bbr(self._tcp)


def select_bbr(tcp: socket.socket) -> bool:
    """Try to switch a connection to BBR, which tolerates packet loss, and return whether it now uses BBR.

    Many kernels allow this only for root.
    """
    with suppress(OSError, AttributeError):
        if not _congestion_control(tcp).startswith(b"bbr"):
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        return True
    return False


@cache
def _can_return_to_bbr() -> bool:
    """Return whether this process may select BBR. A process may leave any algorithm, but select only allowed ones."""
    with socket.socket() as trial:
        try:
            _restart_bbr(trial)
        except OSError:
            return False
    return True


def _congestion_control(tcp: socket.socket) -> bytes:
    return tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, _NAME_BYTES).rstrip(b"\0")


def _restart_bbr(tcp: socket.socket) -> None:
    for name in (b"reno", b"bbr"):
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, name)


def take_over(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> "Pipe":
    """Turn an asyncio stream into a `Pipe`, keeping its unread bytes. Neither argument may be used afterwards."""
    buffered = cast(bytearray, reader._buffer)  # pyright: ignore[reportAttributeAccessIssue] (asyncio has no public way)
    received = bytes(buffered)
    buffered.clear()
    return Pipe(cast(asyncio.Transport, writer.transport), received, has_ended=reader.at_eof())


class Pipe(asyncio.BufferedProtocol):
    """A byte stream on one connected transport. It supports one reader at a time, and any number of writers."""

    def __init__(self, transport: asyncio.Transport, received: bytes, *, has_ended: bool) -> None:
        self._transport = transport
        self._error: Exception | None = None
        sock: socket.socket | None = transport.get_extra_info("socket")
        is_tcp = sock is not None and sock.family in (socket.AF_INET, socket.AF_INET6)
        self._tcp = sock if is_tcp else None

        self._ahead = memoryview(bytearray(max(2 * len(received), _AHEAD_BYTES)))
        """The read-ahead buffer. Its unread bytes are those from `_start` to `_stop`."""
        self._ahead[: len(received)] = received
        self._start = 0
        self._stop = len(received)
        self._reading: asyncio.Future[None] | None = None
        self._awaited_bytes = 0
        """The number of buffered bytes that the current short read waits for."""

        self._target: memoryview | None = None
        """The memory that the current long read still has to fill."""
        self._began_s = 0.0
        self._arrived_bytes = 0
        self._s_per_byte = 0.0
        """The pace at which the last long read arrived."""
        self._pause: asyncio.TimerHandle | None = None

        self._writing: list[asyncio.Future[None]] = []
        self._may_write = True
        self._paced_at = _MAX_PACED_BYTES_PER_S
        self._unsent_bytes = 0
        self._restarts = BbrRestarter(self._tcp) if self._tcp is not None and _CAN_BE_PACED else None

        if has_ended or transport.is_closing():
            self._error = ConnectionResetError("the other end has left")
            return
        transport.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES)
        self.allow_unsent(_UNSENT_BYTES)
        transport.set_protocol(self)
        transport.resume_reading()  # The previous protocol may have paused it.

    # --- reading and writing ------------------------------------------------------------------------------------------

    async def read(self, count: int) -> bytes | bytearray:
        """Read exactly `count` bytes. Raises OSError if the other end leaves before they have arrived."""
        if count > len(self._ahead):
            data = bytearray(count)
            await self.read_into(memoryview(data))
            return data

        buffered = self._stop - self._start
        if buffered < count:
            # Move the unread bytes to the front, so that the rest fits behind them.
            self._ahead[:buffered] = self._ahead[self._start : self._stop]
            self._start = 0
            self._stop = buffered
            self._awaited_bytes = count
            await self._wait_for_data()
        self._start += count
        return bytes(self._ahead[self._start - count : self._start])

    async def read_into(self, target: memoryview) -> None:
        """Fill `target` with the next bytes. Raises OSError if the other end leaves before they have arrived."""
        buffered = min(self._stop - self._start, len(target))
        target[:buffered] = self._ahead[self._start : self._start + buffered]
        self._start += buffered
        if buffered == len(target):
            return

        self._start = self._stop = 0
        is_link_fast = _PAUSE_BYTES * self._s_per_byte < _MIN_PAUSE_S
        if self._needs_thread(target) and is_link_fast:
            await self._read_in_thread(target[buffered:])
        else:
            self._target = target[buffered:]
            self._arrived_bytes = 0
            await self._wait_for_data()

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
        is_large = len(data) >= _LARGE_BYTES
        self.allow_unsent(int(_UNSENT_OF_LARGE * len(data)) if is_large else _UNSENT_BYTES)
        # A thread writes straight to the socket, so it would overtake bytes that the transport has buffered.
        if self._needs_thread(data) and not self._transport.get_write_buffer_size():
            await self._transfer_in_thread(data, select.POLLOUT)
        else:
            self._transport.write(data)

    def allow_unsent(self, size_bytes: int) -> None:
        """Set how many unsent bytes the kernel may queue, where the system supports that."""
        if self._tcp is not None and _CAN_BE_PACED and size_bytes != self._unsent_bytes and not self.has_failed:
            self._tcp.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size_bytes)
            self._unsent_bytes = size_bytes

    def _prepare_write(self) -> None:
        if self.has_failed:
            raise self._error or ConnectionResetError("the stream is closed")
        if self._restarts is not None and self._paced_at != _MAX_PACED_BYTES_PER_S:
            self._restarts.restart_if_due()

    async def writable(self) -> None:
        """Wait until the transport's buffer has space again."""
        if not self._may_write:
            writing = asyncio.get_running_loop().create_future()
            self._writing.append(writing)
            await writing

    async def readable(self) -> None:
        """Wait until there is something to read. Raises OSError if the other end is gone."""
        if self._start == self._stop:
            self._start = self._stop = 0
            self._awaited_bytes = 1
            await self._wait_for_data()

    def write_soon(self, *parts: bytes | bytearray | memoryview) -> None:
        """Write without waiting or raising errors, for example to send the last frame of a stream."""
        if not self.has_failed:
            self._transport.writelines(parts)

    @property
    def has_reader(self) -> bool:
        """Whether a read is waiting for data."""
        return self._reading is not None

    @property
    def has_failed(self) -> bool:
        """Whether the other end, or this one, has closed the connection."""
        return self._error is not None or self._transport.is_closing()

    async def _wait_for_data(self) -> None:
        """Wait until `buffer_updated` has filled `_target`, or has buffered `_awaited_bytes`."""
        if self._error is not None:
            raise self._error
        assert self._reading is None, "two reads at once"
        self._reading = asyncio.get_running_loop().create_future()
        self._transport.resume_reading()
        try:
            await self._reading
        finally:
            self._reading = self._target = None
            self._awaited_bytes = 0
            if self._pause is not None:  # The read was cancelled during a pause.
                self._pause.cancel()
                self._pause = None

    def _needs_thread(self, data: memoryview) -> bool:
        return len(data) >= THREADED_FROM_BYTES and self._tcp is not None and not self.has_failed

    async def _read_in_thread(self, target: memoryview) -> None:
        began_s = monotonic_s()
        self._transport.pause_reading()
        await self._transfer_in_thread(target, select.POLLIN)
        self._s_per_byte = (monotonic_s() - began_s) / len(target)
        if not self._transport.is_closing():
            self._transport.resume_reading()

    async def _transfer_in_thread(self, data: memoryview, direction: int) -> None:
        """Receive (POLLIN) or send (POLLOUT) all of `data` in a worker thread. Raises OSError."""
        assert self._tcp is not None
        # The thread needs its own descriptor, because the transport's number may be reused once that is closed.
        fd = os.dup(self._tcp.fileno())
        is_over = threading.Event()

        def transfer(remaining: memoryview) -> None:
            system_call = os.readv if direction == select.POLLIN else os.writev
            poller = select.poll()
            poller.register(fd, direction)
            while remaining and not is_over.is_set():
                if self._transport.is_closing():
                    raise ConnectionResetError("the connection is closed")
                if not poller.poll(_POLL_EVERY_MS):
                    continue
                with suppress(BlockingIOError):
                    count = system_call(fd, [remaining])
                    if not count:
                        raise ConnectionResetError("the other end has left")
                    remaining = remaining[count:]

        future = _TRANSFER_THREADS.submit(transfer, data)
        future.add_done_callback(lambda _: os.close(fd))
        try:
            await asyncio.wrap_future(future)
        finally:
            is_over.set()  # Threads cannot be cancelled, so this tells it to stop.

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Limit the kernel's sending rate, or lift the limit with None, where the system supports that."""
        limit = _MAX_PACED_BYTES_PER_S if bytes_per_s is None else min(bytes_per_s, _MAX_PACED_BYTES_PER_S)
        if self._tcp is not None and _CAN_BE_PACED and limit != self._paced_at and not self._transport.is_closing():
            self._tcp.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, limit)
            self._paced_at = limit

    def _pause_if_slow(self, count: int) -> None:
        """Note that `count` more bytes of a long read have arrived, and pause reading if the link is slow."""
        assert self._target is not None
        now_s = monotonic_s()
        if self._arrived_bytes == 0:
            self._began_s = now_s
        self._arrived_bytes += count
        if now_s > self._began_s:
            self._s_per_byte = (now_s - self._began_s) / self._arrived_bytes

        awaited_bytes = min(_PAUSE_BYTES, len(self._target))
        pause_s = min(_MAX_PAUSE_S, awaited_bytes * self._s_per_byte)
        if self._target and pause_s >= _MIN_PAUSE_S:
            self._transport.pause_reading()
            self._pause = asyncio.get_running_loop().call_later(pause_s, self._end_pause)

    def _end_pause(self) -> None:
        self._pause = None
        if not self._transport.is_closing():
            self._transport.resume_reading()

    # --- callbacks of asyncio's BufferedProtocol ----------------------------------------------------------------------

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._ahead[self._stop :] if self._target is None else self._target

    def buffer_updated(self, nbytes: int) -> None:
        if self._target is not None:
            self._target = self._target[nbytes:]
            is_whole = not self._target
            if self._tcp is not None:
                self._pause_if_slow(nbytes)
            if is_whole:
                self._target = None
        else:
            self._stop += nbytes
            is_whole = self._stop - self._start >= self._awaited_bytes
        if self._target is None and self._stop == len(self._ahead):
            self._transport.pause_reading()
        if is_whole and self._reading is not None and not self._reading.done():
            self._reading.set_result(None)

    def eof_received(self) -> bool:
        self._fail(ConnectionResetError("the other end has left"))
        return True  # Keep the transport open for data that has not been sent yet.

    def connection_lost(self, exc: Exception | None) -> None:
        error = exc or ConnectionResetError("the connection is closed")
        self._fail(error)
        for writing in self._writing:
            if not writing.done():
                writing.set_exception(error)
        # The transport and this pipe refer to each other until the garbage collector runs, so shrink the buffer now.
        self._ahead = memoryview(bytearray(self._ahead[self._start : self._stop]))
        self._start = 0
        self._stop = len(self._ahead)

    def pause_writing(self) -> None:
        self._may_write = False

    def resume_writing(self) -> None:
        self._may_write = True
        for writing in self._writing:
            if not writing.done():
                writing.set_result(None)
        self._writing.clear()

    def _fail(self, error: Exception) -> None:
        if self._error is None:
            self._error = error
        if self._reading is not None and not self._reading.done():
            self._reading.set_exception(self._error)

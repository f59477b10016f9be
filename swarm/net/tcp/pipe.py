"""Reads and writes the bytes of one asyncio transport with few copies.

asyncio's `StreamReader` collects data in pieces, pauses at 128 KiB, and moves the rest of its buffer at every read. A
frame of a quarter of a megabyte costs four copies and several wake-ups. Here a long read receives its bytes directly in
their final place, and the reader wakes once. A cancelled read may have used up bytes, so its stream must be closed.

The kernel copies bytes in the thread that sends or receives them. So frames of megabytes bypass the transport, and a
thread moves them while the event loop goes on.

Long reads pause instead of setting SO_RCVLOWAT, which makes the kernel acknowledge every second packet.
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
from swarm.vector.turns import THREADED_FROM_BYTES

_RESTART_EVERY_S = 8.0
_NAME_BYTES = 16
"""Linux's TCP_CA_NAME_MAX."""
_AHEAD_BYTES = 64 * 1024
"""The most bytes received before they are read; then the other end has to wait."""
_WRITE_BUFFER_BYTES = 128 * 1024
_UNSENT_BYTES = 64 * 1024
"""The most unsent bytes that the kernel holds for a connection. With more, lanes would end at different times while the
kernel empties its buffers, where `swarm.reduce.pacing` cannot even them out. It does so by whole frames, so a lane with
large frames may leave `_UNSENT_OF_LARGE` of one. That saves dozens of wake-ups a frame."""
_UNSENT_OF_LARGE, _LARGE_BYTES = 0.5, 2**20
_TCP_NOTSENT_LOWAT = 25
_SO_MAX_PACING_RATE = 47
"""Linux's numbers; the socket module of Python 3.11 has neither name."""
_CAN_BE_PACED = sys.platform == "linux"
_MAX_PACED_BYTES_PER_S = 2**31 - 1
_PAUSE_BYTES = 32 * 1024
_MIN_PAUSE_S, _MAX_PAUSE_S = 0.008, 0.035
"""On a slow link a long read pauses until the kernel has received `_PAUSE_BYTES`, or for `_MAX_PAUSE_S` at most.
Without pauses, acknowledgements take 2 % of a link that is busy both ways, and waking this process for every packet
costs more. After 40 ms the kernel acknowledges by its own clock. `_PAUSE_BYTES` fits into any receive window. A pause
that filled the window would make a fast link slow, and the slow link would then seem to need pauses."""
_TRANSFER_THREADS = ThreadPoolExecutor(2**16, "frames")
"""Grows to two threads a connection at most. With fewer, frames that wait for their peers would hold up the others."""
_POLL_EVERY_MS = 100


class BbrRestarter:
    """Restarts the congestion control of one connection, so that bbr does not pause all lanes of a round at once.

    Every ten seconds bbr sends almost nothing on a connection for 0.2 seconds, to measure the round trip without a
    queue. Lanes that began together pause together, and their link stands still. A restarted bbr takes the shortest
    round trip that TCP has seen within five minutes, which includes the pauses between rounds. Its next pause is at
    least ten seconds away. It also searches for its rate again, at up to three times the old one. Only limited lanes
    can do that unnoticed.
    """

    def __init__(self, tcp: socket.socket) -> None:
        self._tcp = tcp
        self._began_s = monotonic_s()

    def restart_if_due(self) -> None:
        """Call this before a connection with a limited rate sends."""
        now_s = monotonic_s()
        if now_s - self._began_s >= _RESTART_EVERY_S:
            self._began_s = now_s
            with suppress(OSError):  # the connection is gone, and the next write reports it
                if _congestion_control(self._tcp) == b"bbr" and _can_return_to_bbr():
                    _restart_bbr(self._tcp)


def select_bbr(tcp: socket.socket) -> bool:
    """Whether the connection now uses BBR, which keeps its rate when packets are lost. Many kernels let only root."""
    with suppress(OSError, AttributeError):
        if not _congestion_control(tcp).startswith(b"bbr"):
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")
        return True
    return False


@cache
def _can_return_to_bbr() -> bool:
    """Whether this process may select bbr again: it may leave any algorithm, but select only allowed ones."""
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
    """The pipe on a connection whose first bytes were read from `reader`. Neither argument may be used afterwards."""
    buffered = cast(bytearray, reader._buffer)  # pyright: ignore[reportAttributeAccessIssue] (asyncio has no public way)
    received = bytes(buffered)
    buffered.clear()
    return Pipe(cast(asyncio.Transport, writer.transport), received, has_ended=reader.at_eof())


class Pipe(asyncio.BufferedProtocol):
    """One connected transport. One reader at a time, any number of writers."""

    def __init__(self, transport: asyncio.Transport, received: bytes, *, has_ended: bool) -> None:
        self._transport = transport
        self._ahead = memoryview(bytearray(max(2 * len(received), _AHEAD_BYTES)))
        self._ahead[: len(received)] = received
        self._start, self._stop = 0, len(received)
        self._target: memoryview | None = None
        """Memory that the current long read still has to fill."""
        self._awaited_bytes = 0
        """Number of buffered bytes that the current short read waits for."""
        self._reading: asyncio.Future[None] | None = None
        self._writing: list[asyncio.Future[None]] = []
        self._may_write = True
        self._error: Exception | None = None
        found: socket.socket | None = transport.get_extra_info("socket")
        self._tcp = found if found is not None and found.family in (socket.AF_INET, socket.AF_INET6) else None
        self._began_s = 0.0
        self._arrived_bytes = 0
        self._s_per_byte = 0.0
        """Seconds per byte of the last long read."""
        self._pause: asyncio.TimerHandle | None = None
        self._paced_at, self._unsent_bytes = _MAX_PACED_BYTES_PER_S, 0
        self._restarts = BbrRestarter(self._tcp) if self._tcp is not None and _CAN_BE_PACED else None
        if has_ended or transport.is_closing():
            self._error = ConnectionResetError("the other end has left")
            return
        transport.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES)
        self.allow_unsent(_UNSENT_BYTES)
        transport.set_protocol(self)
        transport.resume_reading()  # the protocol before may have paused it

    # --- for the stream -----------------------------------------------------------------------------------------------

    async def read(self, count: int) -> bytes | bytearray:
        """Exactly `count` bytes. Raises OSError if the other end leaves before they have come."""
        if count > len(self._ahead):
            data = bytearray(count)
            await self.read_into(memoryview(data))
            return data
        have = self._stop - self._start
        if have < count:
            self._ahead[:have] = self._ahead[self._start : self._stop]
            self._start, self._stop = 0, have
            self._awaited_bytes = count
            await self._wait_for_data()
        self._start += count
        return bytes(self._ahead[self._start - count : self._start])

    async def read_into(self, target: memoryview) -> None:
        """Fills `target`. Raises OSError if the other end leaves before that."""
        have = min(self._stop - self._start, len(target))
        target[:have] = self._ahead[self._start : self._start + have]
        self._start += have
        if have < len(target):
            self._start = self._stop = 0
            if self._is_long(target) and _PAUSE_BYTES * self._s_per_byte < _MIN_PAUSE_S:
                await self._read_in_thread(target[have:])
                return
            self._target = target[have:]
            self._arrived_bytes = 0
            await self._wait_for_data()

    async def write(self, *parts: bytes | bytearray | memoryview) -> None:
        """Hands the parts to the transport and waits while it is full. Raises OSError when the other end is gone."""
        self._prepare_write()
        self._transport.writelines(parts)
        await self.writable()

    async def write_alone(self, data: memoryview) -> None:
        """As `write` without `writable`. Nothing else may be written meanwhile, or after it is cancelled."""
        self._prepare_write()
        self.allow_unsent(int(_UNSENT_OF_LARGE * len(data)) if len(data) >= _LARGE_BYTES else _UNSENT_BYTES)
        if self._is_long(data) and not self._transport.get_write_buffer_size():
            await self._move(data, select.POLLOUT)
        else:
            self._transport.write(data)

    def allow_unsent(self, size_bytes: int) -> None:
        if self._tcp is not None and _CAN_BE_PACED and size_bytes != self._unsent_bytes and not self.has_failed:
            self._tcp.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size_bytes)
            self._unsent_bytes = size_bytes

    def _prepare_write(self) -> None:
        if self.has_failed:
            raise self._error or ConnectionResetError("the stream is closed")
        if self._restarts is not None and self._paced_at != _MAX_PACED_BYTES_PER_S:
            self._restarts.restart_if_due()

    async def writable(self) -> None:
        if not self._may_write:
            writing = asyncio.get_running_loop().create_future()
            self._writing.append(writing)
            await writing

    async def readable(self) -> None:
        """Returns once there is something to read. Raises OSError when the other end is gone."""
        if self._start == self._stop:
            self._start = self._stop = 0
            self._awaited_bytes = 1
            await self._wait_for_data()

    def write_soon(self, *parts: bytes | bytearray | memoryview) -> None:
        """As `write`, but without waiting and without errors: for the last frame of a stream."""
        if not self.has_failed:
            self._transport.writelines(parts)

    @property
    def has_reader(self) -> bool:
        """Whether a reader waits."""
        return self._reading is not None

    @property
    def has_failed(self) -> bool:
        """Whether the other end, or this one, has closed the connection."""
        return self._error is not None or self._transport.is_closing()

    async def _wait_for_data(self) -> None:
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
            if self._pause is not None:  # the read was cancelled
                self._pause.cancel()
                self._pause = None

    def _is_long(self, data: memoryview) -> bool:
        return len(data) >= THREADED_FROM_BYTES and self._tcp is not None and not self.has_failed

    async def _read_in_thread(self, target: memoryview) -> None:
        began_s = monotonic_s()
        self._transport.pause_reading()
        await self._move(target, select.POLLIN)
        self._s_per_byte = (monotonic_s() - began_s) / len(target)
        if not self._transport.is_closing():
            self._transport.resume_reading()

    async def _move(self, data: memoryview, direction: int) -> None:
        """Receives (POLLIN) or sends all of `data` in a thread. Raises OSError."""
        assert self._tcp is not None
        # A descriptor of its own, since another connection may get the transport's number once that is closed.
        fd, is_over = os.dup(self._tcp.fileno()), threading.Event()

        def move(left: memoryview) -> None:
            (ready := select.poll()).register(fd, direction)
            while left and not is_over.is_set():
                if self._transport.is_closing():
                    raise ConnectionResetError("the connection is closed")
                if ready.poll(_POLL_EVERY_MS):
                    with suppress(BlockingIOError):
                        if not (count := (os.readv if direction == select.POLLIN else os.writev)(fd, [left])):
                            raise ConnectionResetError("the other end has left")
                        left = left[count:]

        (moving := _TRANSFER_THREADS.submit(move, data)).add_done_callback(lambda _: os.close(fd))
        try:
            await asyncio.wrap_future(moving)
        finally:
            is_over.set()

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Limits the kernel's sending rate, if the system can do that; None: no limit."""
        limit = _MAX_PACED_BYTES_PER_S if bytes_per_s is None else min(bytes_per_s, _MAX_PACED_BYTES_PER_S)
        if self._tcp is not None and _CAN_BE_PACED and limit != self._paced_at and not self._transport.is_closing():
            self._tcp.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, limit)
            self._paced_at = limit

    def _pause_if_slow(self, count: int) -> None:
        """Measures how fast the bytes of a long read come, and pauses reading if the link is slow."""
        assert self._target is not None
        now_s = monotonic_s()
        if self._arrived_bytes == 0:
            self._began_s = now_s
        self._arrived_bytes += count
        if now_s > self._began_s:
            self._s_per_byte = (now_s - self._began_s) / self._arrived_bytes
        rest_s = min(_MAX_PAUSE_S, min(_PAUSE_BYTES, len(self._target)) * self._s_per_byte)
        if self._target and rest_s >= _MIN_PAUSE_S:
            self._transport.pause_reading()
            self._pause = asyncio.get_running_loop().call_later(rest_s, self._wake)

    def _wake(self) -> None:
        self._pause = None
        if not self._transport.is_closing():
            self._transport.resume_reading()

    # --- for the transport --------------------------------------------------------------------------------------------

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
        return True  # keeps the transport open for unsent data

    def connection_lost(self, exc: Exception | None) -> None:
        error = exc or ConnectionResetError("the connection is closed")
        self._fail(error)
        for writing in self._writing:
            if not writing.done():
                writing.set_exception(error)
        # The transport and this pipe keep each other until the garbage collector runs, so free the memory here.
        self._ahead = memoryview(bytearray(self._ahead[self._start : self._stop]))
        self._start, self._stop = 0, len(self._ahead)

    def pause_writing(self) -> None:
        self._may_write = False

    def resume_writing(self) -> None:
        self._may_write = True
        for writing in self._writing:
            if not writing.done():
                writing.set_result(None)
        self._writing.clear()

    def _fail(self, error: Exception) -> None:
        self._error = self._error or error
        if self._reading is not None and not self._reading.done():
            self._reading.set_exception(self._error)

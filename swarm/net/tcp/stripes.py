"""Spreads the frames of a lane, a direct TCP connection for bulk data, over additional connections called stripes.

This is for lossy links on which the kernel does not allow BBR congestion control. The default, CUBIC, takes every lost
packet for congestion, so at 150 ms and 1 % loss one connection carries only about 1 Mbit/s.

A striped frame is encrypted as a whole and then cut into pieces. For each piece, one byte on the main connection gives
the number of the stripe that carries it, or says that the piece follows on the main connection. The receiver reads the
pieces in that order, so those that arrive early wait in the kernel. Only the dialler can open stripes, so the listener
requests more of them with a special byte. A stripe's handshake is:

    dialler                                                                   listener
    the listener's nonce (16 bytes) | number (1) | HMAC of the number (15)  ->
                                                                            <-  number (1)
"""

import asyncio
import hmac
import socket
from collections.abc import Callable
from typing import NamedTuple

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.net.tasks import Signal
from swarm.net.tcp.pipe import Pipe, take_over
from swarm.net.tcp.rates import LinkMeter, is_loss_limited, is_window_small
from swarm.platform.sockets import writable_sockets

MAX_STRIPES = 24
"""The most stripes of one lane. This many fill 20 Mbit/s at 150 ms and 1 % loss."""
OPEN_LIMIT_S = 10.0
_FIRST_STRIPES = 6
_DOUBLE_EVERY_S = 1.0
_PIECE_BYTES = 8 * 1024
_MAIN = 0
"""The number that stands for the main connection. Stripes are numbered from 1."""
_ASK_FOR_MORE = 255
"""The byte that asks the dialler for more stripes."""
_POLL_EVERY_S = 0.01


class _Stripe(NamedTuple):
    pipe: Pipe
    tcp: socket.socket
    writer: asyncio.StreamWriter


class Stripes:
    """The stripes of one connection. There are none at first, and their number doubles while loss is the limit."""

    def __init__(
        self, tcp: socket.socket, key: bytes, meter: LinkMeter, dial: Callable[[Stripes, int], bool] | None = None
    ) -> None:
        """Prepare stripes for a connection.

        Args:
            tcp: The main connection.
            key: The key that authenticates new stripes.
            dial: Begins to open the stripe with a given number, or returns False if the peer has too many. It is None
                at the listener.
        """
        self._tcp = tcp
        self._key = key
        self._meter = meter
        self._dial = dial
        self.open: dict[int, _Stripe] = {}
        self.wanted = 0
        """The highest number of a stripe that this end has dialled."""
        self.limit_bytes_per_s: int | None = None
        self._added = Signal()
        self._writable_numbers: list[int] = []
        """The connections that were writable at the last poll, and have not been given a piece since."""
        self._next_doubling_s = 0.0
        self._next_send_s = 0.0
        self._is_closed = False

    def proof(self, number: int) -> bytes:
        """Return the second half of a stripe's handshake: its number, and the HMAC of that number."""
        return bytes([number]) + hmac.digest(self._key, bytes([number]), "sha256")[:15]

    def add(self, number: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Pipe:
        """Take over a connection as a stripe. Raises ProtocolError if its number is invalid or in use."""
        if self._is_closed or number in self.open or not 0 < number <= MAX_STRIPES:
            raise ProtocolError("a stripe that its lane has no place for")

        stripe = _Stripe(take_over(reader, writer), writer.get_extra_info("socket"), writer)
        self.open[number] = stripe
        stripe.pipe.allow_unsent(_PIECE_BYTES)  # A backlog on one unlucky stripe would hold up the whole frame.
        self._meter.watch(stripe.tcp)
        self._added.fire()
        return stripe.pipe

    @property
    def have_failed(self) -> bool:
        return self._is_closed or any(stripe.pipe.has_failed for stripe in self.open.values())

    def should_stripe(self, size_bytes: int) -> bool:
        """Return whether to send a frame in pieces, so that stripes which open meanwhile can carry the rest of it."""
        has_asked_for_stripes = self._next_doubling_s > 0
        return size_bytes > _PIECE_BYTES and (has_asked_for_stripes or is_window_small(self._tcp))

    async def write(self, main: Pipe, data: memoryview) -> None:
        """Send `data` in pieces, each on a stripe that has finished sending its previous one. Raises OSError."""
        for start in range(0, len(data), _PIECE_BYTES):
            piece = data[start : start + _PIECE_BYTES]
            # The kernel can pace only single connections, so the stripes' common limit is applied here.
            if self.open and self.limit_bytes_per_s:
                earliest_s = max(self._next_send_s, monotonic_s() - _POLL_EVERY_S)
                self._next_send_s = earliest_s + len(piece) / self.limit_bytes_per_s
                await asyncio.sleep(self._next_send_s - monotonic_s())

            number = await self._next_writable(main)
            await main.write(bytes([number]))
            await self._pipe_of(number, main).write(piece)

    async def read_into(self, main: Pipe, target: memoryview) -> None:
        """Fill `target` with pieces, in the order that the main connection announces. Raises OSError."""
        for start in range(0, len(target), _PIECE_BYTES):
            (number,) = await main.read(1)
            if number == _ASK_FOR_MORE:
                self._dial_more()
                (number,) = await main.read(1)

            # The listener may use a stripe before its confirmation has reached the dialler.
            while number != _MAIN and number not in self.open:
                if self._is_closed or number > self.wanted or not await self._added.wait_within(OPEN_LIMIT_S):
                    raise ConnectionResetError("a piece on a stripe that is not open")
            await self._pipe_of(number, main).read_into(target[start : start + _PIECE_BYTES])

    def close(self) -> None:
        self._is_closed = True
        self._added.fire()
        for stripe in self.open.values():
            self._meter.leave(stripe.tcp)
            stripe.writer.close()

    def _pipe_of(self, number: int, main: Pipe) -> Pipe:
        return main if number == _MAIN else self.open[number].pipe

    async def _next_writable(self, main: Pipe) -> int:
        """Wait for a writable connection and return its number. If loss is the obstacle, ask once for more stripes."""
        may_ask = len(self.open) < MAX_STRIPES
        while not self._writable_numbers:
            if main.has_failed or self.have_failed:
                raise ConnectionResetError("the connection is closed")
            sockets = {number: stripe.tcp for number, stripe in self.open.items()}
            if not sockets:
                sockets = {_MAIN: self._tcp}
            self._writable_numbers = _writable(sockets)
            if self._writable_numbers:
                break

            if may_ask and monotonic_s() >= self._next_doubling_s and _are_half_loss_limited(sockets):
                may_ask = False
                self._next_doubling_s = monotonic_s() + _DOUBLE_EVERY_S
                # Only the dialler acts on either of these, whichever end that is.
                main.write_soon(bytes([_ASK_FOR_MORE]))
                self._dial_more()
            await asyncio.sleep(_POLL_EVERY_S)
        return self._writable_numbers.pop()

    def _dial_more(self) -> None:
        """Begin to open the first stripes or as many again, if this end is the dialler."""
        if self._dial is None:
            return
        goal = 2 * self.wanted if self.wanted else _FIRST_STRIPES
        for number in range(self.wanted + 1, min(MAX_STRIPES, goal) + 1):
            if self._dial(self, number):
                self.wanted = number


def _are_half_loss_limited(sockets: dict[int, socket.socket]) -> bool:
    limited = [tcp for tcp in sockets.values() if is_loss_limited(tcp)]
    return 2 * len(limited) >= len(sockets)


def _writable(sockets: dict[int, socket.socket]) -> list[int]:
    """Return the numbers of the sockets that can take more bytes now.

    This asks the kernel, because asyncio reports only when its own buffer is full. By then, the kernel has queued
    seconds' worth of data for a slow connection.
    """
    number_by_descriptor = {tcp.fileno(): number for number, tcp in sockets.items()}
    return [number_by_descriptor[descriptor] for descriptor in writable_sockets(number_by_descriptor)]

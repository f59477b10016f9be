"""Stripes: further TCP connections that carry a lane's frames over a lossy link, if the sender may not use BBR.

CUBIC takes every lost packet for congestion, so at 150 ms and 1 % loss a connection carries about 1 Mbit/s. A striped
frame is sealed as a whole, and cut into pieces. For each piece, one byte on the main connection names the stripe that
carries it, or says that it follows right there. The receiver reads the pieces in that order, so those that come early
wait in the kernel. Only the dialler opens stripes: the listener asks for them with another byte.

Opening, dialler first:  the listener's nonce (16) | number (1) | HMAC of the number (15)   ->
                                                                                            <- number (1)
"""

import asyncio
import hmac
import select
import socket
from collections.abc import Callable
from typing import NamedTuple

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.net.tasks import Signal
from swarm.net.tcp.pipe import Pipe, take_over
from swarm.net.tcp.rates import LinkMeter, is_loss_limited, is_window_small

MAX_STRIPES = 24
"""Of one lane. So many fill 20 Mbit/s at 150 ms and 1 % loss."""
OPEN_LIMIT_S = 10.0
_FIRST_STRIPES = 6
_DOUBLE_EVERY_S = 1.0
_PIECE_BYTES = 8 * 1024
_MAIN, _MORE = 0, 255
_POLL_EVERY_S = 0.01


class _Stripe(NamedTuple):
    pipe: Pipe
    tcp: socket.socket
    writer: asyncio.StreamWriter


class Stripes:
    """The stripes of one connection; at first there are none."""

    def __init__(
        self, tcp: socket.socket, key: bytes, meter: LinkMeter, dial: "Callable[[Stripes, int], bool] | None" = None
    ) -> None:
        """`tcp` is the main connection. `dial` begins to open a stripe, unless the peer has too many."""
        self._tcp, self._key, self._meter, self._dial = tcp, key, meter, dial
        self.open: dict[int, _Stripe] = {}
        self.wanted = 0
        self.limit_bytes_per_s: int | None = None
        self._added = Signal()
        self._ready: list[int] = []
        self._doubles_s = self._sends_s = 0.0
        self._is_closed = False

    def proof(self, number: int) -> bytes:
        """The second half of a stripe's opening."""
        return bytes([number]) + hmac.digest(self._key, bytes([number]), "sha256")[:15]

    def add(self, number: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Pipe:
        """Takes a connection over. Raises ProtocolError."""
        if self._is_closed or number in self.open or not 0 < number <= MAX_STRIPES:
            raise ProtocolError("a stripe that its lane has no place for")
        stripe = self.open[number] = _Stripe(take_over(reader, writer), writer.get_extra_info("socket"), writer)
        stripe.pipe.allow_unsent(_PIECE_BYTES)  # a backlog on an unlucky stripe would hold up the whole frame
        self._meter.watch(stripe.tcp)
        self._added.fire()
        return stripe.pipe

    @property
    def have_failed(self) -> bool:
        return self._is_closed or any(stripe.pipe.has_failed for stripe in self.open.values())

    def should_stripe(self, size_bytes: int) -> bool:
        """Whether a frame should go in pieces. Stripes that open meanwhile can then take the rest of it."""
        has_asked = self._doubles_s > 0
        return size_bytes > _PIECE_BYTES and (has_asked or is_window_small(self._tcp))

    async def write(self, main: Pipe, data: memoryview) -> None:
        """Gives each piece to a stripe that has sent its last one. Raises OSError."""
        for start in range(0, len(data), _PIECE_BYTES):
            piece = data[start : start + _PIECE_BYTES]
            if self.open and self.limit_bytes_per_s:  # the kernel can limit only single connections
                self._sends_s = max(self._sends_s, monotonic_s() - _POLL_EVERY_S) + len(piece) / self.limit_bytes_per_s
                await asyncio.sleep(self._sends_s - monotonic_s())
            number = await self._next_ready(main)
            await main.write(bytes([number]))
            await (main if number == _MAIN else self.open[number].pipe).write(piece)

    async def read_into(self, main: Pipe, target: memoryview) -> None:
        """Fills `target` with pieces. Raises OSError."""
        for start in range(0, len(target), _PIECE_BYTES):
            (number,) = await main.read(1)
            if number == _MORE:
                self._double()
                (number,) = await main.read(1)
            while number != _MAIN and number not in self.open:  # the listener's answer may still be on its way
                if self._is_closed or number > self.wanted or not await self._added.wait_within(OPEN_LIMIT_S):
                    raise ConnectionResetError("a piece on a stripe that is not open")
            await (main if number == _MAIN else self.open[number].pipe).read_into(target[start : start + _PIECE_BYTES])

    def close(self) -> None:
        self._is_closed = True
        self._added.fire()
        for stripe in self.open.values():
            self._meter.leave(stripe.tcp)
            stripe.writer.close()

    async def _next_ready(self, main: Pipe) -> int:
        """Waits for a connection with room. Asks for more of them, once at most, if it is loss that holds them up."""
        may_ask = len(self.open) < MAX_STRIPES
        while not self._ready:
            if main.has_failed or self.have_failed:
                raise ConnectionResetError("the connection is closed")
            sockets = {number: stripe.tcp for number, stripe in self.open.items()} or {_MAIN: self._tcp}
            self._ready = _writable(sockets)
            if self._ready:
                break
            is_due = may_ask and monotonic_s() >= self._doubles_s
            if is_due and 2 * sum(map(is_loss_limited, sockets.values())) >= len(sockets):
                may_ask, self._doubles_s = False, monotonic_s() + _DOUBLE_EVERY_S
                main.write_soon(bytes([_MORE]))
                self._double()
            await asyncio.sleep(_POLL_EVERY_S)
        return self._ready.pop()

    def _double(self) -> None:
        if self._dial is not None:
            for number in range(self.wanted + 1, min(MAX_STRIPES, 2 * self.wanted or _FIRST_STRIPES) + 1):
                if self._dial(self, number):
                    self.wanted = number


def _writable(sockets: dict[int, socket.socket]) -> list[int]:
    """asyncio tells only when its own buffer is full, and by then the kernel holds seconds of a slow connection."""
    numbers, poll = {tcp.fileno(): number for number, tcp in sockets.items()}, select.poll()
    for descriptor in numbers:
        poll.register(descriptor, select.POLLOUT)
    return [numbers[descriptor] for descriptor, _ in poll.poll(0)]

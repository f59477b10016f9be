"""Measures this machine's link in use: the highest rates of acknowledged and of received bytes in a window of time.

The kernel counts both per connection (`TCP_INFO`). Bytes that a peer writes into a buffer, or reads from one, say
nothing about its link. Rounds of half a second or of a few megabytes are too short to measure. They need no rate,
because latency decides how long they last. Rounds in which a fast peer's processor was the limit do not count either.
Their rate follows from the chunks that the peer owned, and would let it own still more. Nor do the quiet windows of
such a round: the peer was waiting for others, and all lanes would be limited to that rate in the next rounds.
"""

import asyncio
import socket
import struct
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

_SAMPLE_S = 0.1
_MIN_SAMPLES = 5
_WINDOW_BYTES = 4_000_000
"""The fewest bytes of a window in each direction, however long that takes. The kernel counts in batches, so the best
window shows a little more than the link carried, on every link by the same part."""
_KEPT_ROUNDS = 3
_BUSY = 0.7
"""If a peer used or awaited a processor for more than this part of a window, the link was not the limit."""
_NOISE = 1.15
_SLOW_BYTES_PER_S = 100_000_000 / 8
"""Up to this rate a busy processor means a slow peer. Its rate counts, so that it owns less, whatever its link."""
_TCP_INFO_BYTES = 208
_ACKED_AND_RECEIVED = struct.Struct("=QQ")
_ACKED_OFFSET = 120
"""tcpi_bytes_acked, then tcpi_bytes_received, in Linux's struct tcp_info (since 4.1)."""
_SENT = struct.Struct("=Q")
_SENT_OFFSET = 200
"""tcpi_bytes_sent, retransmissions included (since 4.19)."""
_PATH = struct.Struct("=16xI48xI4xII16xI44xI")
"""tcpi_snd_mss, tcpi_rtt, tcpi_snd_ssthresh, tcpi_snd_cwnd, tcpi_total_retrans and tcpi_min_rtt (since 4.6)."""
_DISTANT_US = 10_000
_SMALL_WINDOW_MBIT_S = 10
_QUEUED = 1.4
"""A round trip of so many times the shortest one shows a queue: the link is full, whatever it loses."""


class Sample(NamedTuple):
    """Seconds on two clocks, and bytes so far."""

    at_s: float
    busy_s: float
    up: int
    down: int


class LinkMeter:
    """Rates of one peer over all its lanes."""

    def __init__(self) -> None:
        self._sockets: dict[socket.socket, tuple[int, int]] = {}
        self._closed_bytes = 0
        self._marked: dict[socket.socket, int] = {}
        self._peaks: deque[tuple[float, float]] = deque(maxlen=_KEPT_ROUNDS)

    def watch(self, connection: socket.socket) -> None:
        """Counts a connection's bytes from now on, until it is closed."""
        self._sockets[connection] = _counters(connection) or (0, 0)

    def leave(self, connection: socket.socket) -> None:
        """Stops counting a connection that is about to be closed."""
        if self._sockets.pop(connection, None) is not None:
            self._closed_bytes += _sent(connection) - self._marked.pop(connection, 0)

    def take_closed_bytes(self) -> int:
        """Bytes sent since the last call, retransmissions included, on connections that were closed since then."""
        closed, self._closed_bytes = self._closed_bytes, 0
        self._marked = {connection: _sent(connection) for connection in self._sockets}
        return closed

    @property
    def rates_bps(self) -> tuple[int, int]:
        """Up and down in bits per second: the best of the last rounds; 0 while nothing has been measured."""
        up = max((peak[0] for peak in self._peaks), default=0.0)
        down = max((peak[1] for peak in self._peaks), default=0.0)
        return int(8 * up), int(8 * down)

    async def measure(self, now_s: Callable[[], float], busy_s: Callable[[], float]) -> None:
        """Measures one round until cancelled, and then keeps the best rates as that round's.

        `busy_s` gives the seconds for which this peer has used or awaited its processors so far.
        """
        window = deque([Sample(now_s(), busy_s(), 0, 0)])
        best_up = best_down = 0.0
        windows = busy_windows = 0
        self._take()
        try:
            while True:
                await asyncio.sleep(_SAMPLE_S)
                up, down = self._take()
                window.append(Sample(now_s(), busy_s(), window[-1].up + up, window[-1].down + down))
                while _is_long_enough(window, 1):
                    window.popleft()
                if _is_long_enough(window, 0):
                    begin, end = window[0], window[-1]
                    lasted_s = end.at_s - begin.at_s
                    up_rate, down_rate = (end.up - begin.up) / lasted_s, (end.down - begin.down) / lasted_s
                    is_busy = end.busy_s - begin.busy_s > _BUSY * lasted_s
                    best_up, best_down = max(best_up, up_rate), max(best_down, down_rate)
                    windows, busy_windows = windows + 1, busy_windows + is_busy
        finally:
            if 2 * busy_windows >= windows and round(max(best_up, best_down)) > _SLOW_BYTES_PER_S:
                if 8 * min(best_up, best_down) > _NOISE * min(self.rates_bps):
                    self._peaks.clear()  # the link has carried more than they say
            elif windows:
                self._peaks.append((best_up, best_down))

    def _take(self) -> tuple[int, int]:
        """Bytes acknowledged and received on all watched connections since the last call."""
        up = down = 0
        for connection, (acked_before, received_before) in list(self._sockets.items()):
            counters = _counters(connection)
            if counters is None:
                del self._sockets[connection]
                continue
            self._sockets[connection] = counters
            up += counters[0] - acked_before
            down += counters[1] - received_before
        return up, down


def is_distant(connection: socket.socket) -> bool:
    """Whether the round trip is long enough for a lost packet to cost much."""
    return len(info := _tcp_info(connection)) >= _PATH.size and _PATH.unpack_from(info)[-1] >= _DISTANT_US


def is_window_small(connection: socket.socket) -> bool:
    """Whether the other end is distant, and the congestion window allows only a low rate."""
    if len(info := _tcp_info(connection)) < _PATH.size:
        return False
    packet_bytes, _, _, window, _, least_us = _PATH.unpack_from(info)
    return least_us >= _DISTANT_US and 8 * packet_bytes * window < _SMALL_WINDOW_MBIT_S * least_us


def is_loss_limited(connection: socket.socket) -> bool:
    """Whether lost packets keep the congestion window small although the link has room."""
    if len(info := _tcp_info(connection)) < _PATH.size:
        return False
    packet_bytes, round_trip_us, threshold, window, resent, least_us = _PATH.unpack_from(info)
    is_small = 8 * packet_bytes * max(window, threshold) < _SMALL_WINDOW_MBIT_S * least_us
    return is_small and resent > 0 and round_trip_us < _QUEUED * least_us


def _is_long_enough(window: "deque[Sample]", begin: int) -> bool:
    """Whether a window that begins with this sample would be long enough."""
    if len(window) - begin <= _MIN_SAMPLES:
        return False
    return min(window[-1].up - window[begin].up, window[-1].down - window[begin].down) >= _WINDOW_BYTES


def _counters(connection: socket.socket) -> tuple[int, int] | None:
    """Bytes acknowledged and received so far; None for a closed connection, or without Linux."""
    info = _tcp_info(connection)
    if len(info) < _ACKED_OFFSET + _ACKED_AND_RECEIVED.size:
        return None
    return _ACKED_AND_RECEIVED.unpack_from(info, _ACKED_OFFSET)


def _sent(connection: socket.socket) -> int:
    info = _tcp_info(connection)
    return _SENT.unpack_from(info, _SENT_OFFSET)[0] if len(info) >= _SENT_OFFSET + _SENT.size else 0


def _tcp_info(connection: socket.socket) -> bytes:
    """Linux's struct tcp_info; empty for a closed connection and elsewhere."""
    with suppress(OSError, ValueError, AttributeError):
        if connection.fileno() >= 0:
            return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
    return b""

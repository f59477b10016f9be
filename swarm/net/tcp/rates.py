"""Measures this machine's link from the traffic of rounds, so that peers with faster links can own more chunks.

A chunk's owner receives and averages that slice of every update. This traffic runs over *lanes*, which are direct TCP
connections between peers.

A round's rates are the highest that any sliding window of time shows for acknowledged and for received bytes. The
kernel counts both for each connection (`TCP_INFO`), whereas the bytes that a peer writes into a buffer say nothing
about its link. Two kinds of round are ignored:

- Rounds of half a second or a few megabytes are too short to measure. They need no rate either, because latency decides
  how long they last.
- If a fast peer's processor was the limit, the rate reflects how many chunks it owned, and not its link. Counting that
  rate would give it still more chunks. The whole round is ignored, including the windows with an idle processor. In
  those the peer was waiting for others, and their low rate would become the limit of all its lanes in later rounds.

The functions after `LinkMeter` use the same kernel data to tell whether one connection is slowed by distance or loss.
"""

import asyncio
import socket
import struct
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from swarm.platform.sockets import read_tcp_info

_SAMPLE_S = 0.1
_MIN_SAMPLES = 5
_WINDOW_BYTES = 4_000_000
"""The fewest bytes that a window spans in each direction, however long that takes. The kernel counts in batches, so the
best window slightly overstates the rate. A fixed size makes that error the same share on every link."""
_KEPT_ROUNDS = 3
_BUSY_SHARE = 0.7
"""If a peer used or awaited a processor for more than this share of a window, the link was not the limit."""
_NOISE_FACTOR = 1.15
"""A rate must exceed the known one by this factor to show that the known one is wrong."""
_SLOW_BYTES_PER_S = 100_000_000 / 8
"""Up to this rate, a busy processor means a slow peer. Its rate then counts, so that it owns less whatever its link."""
_TCP_INFO_BYTES = 208
_ACKED_AND_RECEIVED = struct.Struct("=QQ")
_ACKED_OFFSET = 120
"""The offset of tcpi_bytes_acked and tcpi_bytes_received in Linux's struct tcp_info (since 4.1)."""
_SENT = struct.Struct("=Q")
_SENT_OFFSET = 200
"""The offset of tcpi_bytes_sent, which includes retransmissions (since 4.19)."""
_PATH = struct.Struct("=16xI48xI4xII16xI44xI")
"""The layout of the fields of `_PathInfo` in struct tcp_info (since 4.6). `I` is a field, and `16x` skips 16 bytes."""
_DISTANT_ROUND_TRIP_US = 10_000
_SMALL_WINDOW_MBIT_S = 10
_QUEUED_ROUND_TRIP_FACTOR = 1.4
"""A round trip of this many times the shortest one indicates a queue, so the link is full whatever it loses."""


class Sample(NamedTuple):
    """A reading of the clock, of the processor time used, and of the total bytes sent and received."""

    at_s: float
    busy_s: float
    up: int
    down: int


class _PathInfo(NamedTuple):
    """The kernel's view of a connection's network path."""

    packet_bytes: int  # tcpi_snd_mss
    round_trip_us: int  # tcpi_rtt
    threshold_packets: int  # tcpi_snd_ssthresh
    window_packets: int  # tcpi_snd_cwnd
    retransmissions: int  # tcpi_total_retrans
    min_round_trip_us: int  # tcpi_min_rtt

    def is_slow_with(self, packets: int) -> bool:
        """Return whether a congestion window of this many packets allows less than `_SMALL_WINDOW_MBIT_S`.

        TCP sends one window per round trip, and bits per microsecond are Mbit/s.
        """
        return 8 * self.packet_bytes * packets < _SMALL_WINDOW_MBIT_S * self.min_round_trip_us


class LinkMeter:
    """Measures one peer's upload and download rates over all its lanes."""

    def __init__(self) -> None:
        self._sockets: dict[socket.socket, tuple[int, int]] = {}
        """The watched connections, each with its acknowledged and received bytes at the last sample."""
        self._closed_bytes = 0
        self._sent_before: dict[socket.socket, int] = {}
        """The bytes that each connection had sent at the last call of `take_closed_bytes`."""
        self._best_rates: deque[tuple[float, float]] = deque(maxlen=_KEPT_ROUNDS)
        """The best upload and download rates of recent rounds, in bytes per second."""

    def watch(self, connection: socket.socket) -> None:
        """Count a connection's bytes from now on, until it is closed."""
        self._sockets[connection] = _read_counters(connection) or (0, 0)

    def leave(self, connection: socket.socket) -> None:
        """Stop counting a connection that is about to be closed."""
        if self._sockets.pop(connection, None) is not None:
            self._closed_bytes += _read_sent_bytes(connection) - self._sent_before.pop(connection, 0)

    def take_closed_bytes(self) -> int:
        """Return the bytes sent since the last call on connections that have closed since, with retransmissions.

        Benchmarks need this, because the kernel forgets a connection's counters when it closes.
        """
        closed_bytes = self._closed_bytes
        self._closed_bytes = 0
        self._sent_before = {connection: _read_sent_bytes(connection) for connection in self._sockets}
        return closed_bytes

    @property
    def rates_bps(self) -> tuple[int, int]:
        """The best upload and download rates of recent rounds in bits per second, or 0 before any measurement."""
        best_up = max((up for up, _ in self._best_rates), default=0.0)
        best_down = max((down for _, down in self._best_rates), default=0.0)
        return int(8 * best_up), int(8 * best_down)

    async def measure(self, now_s: Callable[[], float], busy_s: Callable[[], float]) -> None:
        """Measure one round until cancelled, and then keep its best rates.

        Args:
            now_s: The clock.
            busy_s: Returns the seconds for which this peer has used or awaited its processors so far.
        """
        window = deque([Sample(now_s(), busy_s(), 0, 0)])
        best_up = 0.0
        best_down = 0.0
        windows = 0
        busy_windows = 0
        self._take_new_bytes()  # Bytes from before the round do not count.
        try:
            while True:
                await asyncio.sleep(_SAMPLE_S)
                up, down = self._take_new_bytes()
                window.append(Sample(now_s(), busy_s(), window[-1].up + up, window[-1].down + down))
                # Shrink the window from the front for as long as it stays long enough without its first sample.
                while _is_long_enough(window, start=1):
                    window.popleft()
                if not _is_long_enough(window, start=0):
                    continue

                first = window[0]
                last = window[-1]
                duration_s = last.at_s - first.at_s
                best_up = max(best_up, (last.up - first.up) / duration_s)
                best_down = max(best_down, (last.down - first.down) / duration_s)
                windows += 1
                if last.busy_s - first.busy_s > _BUSY_SHARE * duration_s:
                    busy_windows += 1
        finally:
            if windows:
                self._end_round(best_up, best_down, was_busy=2 * busy_windows >= windows)

    def _end_round(self, best_up: float, best_down: float, *, was_busy: bool) -> None:
        """Keep a round's best rates, unless a fast peer's processor was the limit."""
        is_fast = round(max(best_up, best_down)) > _SLOW_BYTES_PER_S
        was_processor_the_limit = was_busy and is_fast
        if not was_processor_the_limit:
            self._best_rates.append((best_up, best_down))
            return

        carried_bps = 8 * min(best_up, best_down)
        if carried_bps > _NOISE_FACTOR * min(self.rates_bps):
            self._best_rates.clear()  # The link has just carried more than the known rates, so they are outdated.

    def _take_new_bytes(self) -> tuple[int, int]:
        """Return the bytes acknowledged and received on all watched connections since the last call."""
        up = 0
        down = 0
        for connection, (acked_before, received_before) in list(self._sockets.items()):
            counters = _read_counters(connection)
            if counters is None:
                del self._sockets[connection]
                continue
            self._sockets[connection] = counters
            acked, received = counters
            up += acked - acked_before
            down += received - received_before
        return up, down


def is_distant(connection: socket.socket) -> bool:
    """Return whether the round trip is long enough for a lost packet to be costly."""
    path = _read_path(connection)
    return path is not None and path.min_round_trip_us >= _DISTANT_ROUND_TRIP_US


def is_window_small(connection: socket.socket) -> bool:
    """Return whether the other end is distant and the congestion window allows only a low rate."""
    path = _read_path(connection)
    if path is None:
        return False
    return path.min_round_trip_us >= _DISTANT_ROUND_TRIP_US and path.is_slow_with(path.window_packets)


def is_loss_limited(connection: socket.socket) -> bool:
    """Return whether lost packets keep the congestion window small although the link has spare capacity."""
    path = _read_path(connection)
    if path is None:
        return False
    is_slow = path.is_slow_with(max(path.window_packets, path.threshold_packets))
    has_no_queue = path.round_trip_us < _QUEUED_ROUND_TRIP_FACTOR * path.min_round_trip_us
    return is_slow and path.retransmissions > 0 and has_no_queue


def _is_long_enough(window: deque[Sample], start: int) -> bool:
    """Return whether the window would span enough samples and bytes if it began at index `start`."""
    if len(window) - start <= _MIN_SAMPLES:
        return False
    return min(window[-1].up - window[start].up, window[-1].down - window[start].down) >= _WINDOW_BYTES


def _read_path(connection: socket.socket) -> _PathInfo | None:
    info = _tcp_info(connection)
    if len(info) < _PATH.size:
        return None
    return _PathInfo(*_PATH.unpack_from(info))


def _read_counters(connection: socket.socket) -> tuple[int, int] | None:
    """Return the bytes acknowledged and received so far, or None if the connection is closed or this is not Linux."""
    info = _tcp_info(connection)
    if len(info) < _ACKED_OFFSET + _ACKED_AND_RECEIVED.size:
        return None
    return _ACKED_AND_RECEIVED.unpack_from(info, _ACKED_OFFSET)


def _read_sent_bytes(connection: socket.socket) -> int:
    info = _tcp_info(connection)
    if len(info) < _SENT_OFFSET + _SENT.size:
        return 0
    return _SENT.unpack_from(info, _SENT_OFFSET)[0]


def _tcp_info(connection: socket.socket) -> bytes:
    """Return Linux's struct tcp_info, or no bytes if the connection is closed or this is not Linux."""
    with suppress(OSError, ValueError, AttributeError):
        if connection.fileno() >= 0:
            return read_tcp_info(connection, _TCP_INFO_BYTES)
    return b""

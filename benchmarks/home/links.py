"""A machine's link in virtual time. Transfers share each direction equally, as TCP connections roughly do."""

import asyncio
import heapq
import itertools
import math
from collections import defaultdict, deque
from collections.abc import Callable

from benchmarks.home.day import Host
from swarm.clock import monotonic_s
from swarm.net.tcp.stripes import MAX_STRIPES

DHT, RELAYED, TEXT = b"DHT", b"RelayData", b"Text"
REDUCED = (b"Part", b"Sum", b"ChunkResult")
_GOODPUT = 0.94
"""The part of a link that headers and acknowledgements leave."""
_QUEUE_S = 0.05
"""Assumed wait in the router of a busy link."""
_SOON_S = 1e-6
_WINDOW_BYTES, _KEPT_ROUNDS = 4_000_000, 3
"""As in `swarm.net.tcp.rates`."""
_NOT_COORDINATION = (*REDUCED, b"StateChunk", TEXT, RELAYED)
_CORE_BPS = 470e6
"""Parts and means that one core encodes, checks or sums. `peers.founding.hyperparameters` has 24 ns for a parameter that another
peer owns. In that time a node sends and receives it as int2 and as int3, which makes 1.3 bytes."""
_SEGMENT_BITS = 8 * 1448

Done = Callable[[], None]


def congestion_limit_bps(loss: float, round_trip_s: float, *, is_lane: bool) -> float:
    """The most that a stream carries over a path that loses packets. This is the whole model of congestion control.

    Every machine has CUBIC, which under such loss follows the formula for Reno (Mathis et al., 1997).
    """
    return (MAX_STRIPES if is_lane else 1) * _SEGMENT_BITS / round_trip_s * math.sqrt(1.5 / loss)


class Direction:
    """An uplink or a downlink: a processor-sharing queue."""

    def __init__(self, rate_bps: float) -> None:
        self.bytes_per_s = _GOODPUT * rate_bps / 8
        self.carried: list[tuple[float, float, float]] | None = None
        """Start, end and bytes of the transfers that ended during a measurement."""
        self._each_bytes = 0.0
        """Bytes that a transfer would have moved if it had always been there."""
        self._transfers: list[tuple[float, int, Done]] = []
        """A heap, by the `_each_bytes` at which a transfer ends."""
        self._numbers = itertools.count()
        self._at_s = self._free_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, size_bytes: float, done: Done) -> None:
        """Begins a transfer, and calls `done` at its end."""
        self._advance()
        heapq.heappush(self._transfers, (self._each_bytes + size_bytes, next(self._numbers), done))
        self._plan()

    async def carry(self, size_bytes: float) -> None:
        through = asyncio.Event()
        self.begin(size_bytes, through.set)
        try:
            await through.wait()
        finally:
            self.drop(through.set)

    def drop(self, done: Done) -> None:
        """Ends a transfer early."""
        self._advance()
        self._transfers = sorted(each for each in self._transfers if each[2] != done)
        self._plan()

    def short(self, now_s: float, size_bytes: float) -> float:
        """Carries a short message without a timer, and returns when it is through. Transfers lose its time."""
        alone_s, others = size_bytes / self.bytes_per_s, len(self._transfers)
        self._free_s = max(self._free_s, now_s) + alone_s
        if not others:
            return self._free_s
        self._each_bytes -= size_bytes / others
        return self._free_s + others * alone_s + _QUEUE_S

    def peak_bps(self) -> float:
        """The highest rate in the current measurement; 0 if too few bytes went."""
        if not self.carried or sum(size for _, _, size in self.carried) < _WINDOW_BYTES:
            return 0.0
        changes = sorted(
            (at_s, sign * size / max(to_s - from_s, _SOON_S))
            for from_s, to_s, size in self.carried
            for at_s, sign in ((from_s, 1), (to_s, -1))
        )
        return 8 * min(self.bytes_per_s, max(itertools.accumulate(change for _, change in changes)))

    def _advance(self) -> None:
        now_s = monotonic_s()
        if self._transfers:
            self._each_bytes += (now_s - self._at_s) * self.bytes_per_s / len(self._transfers)
        self._at_s = now_s

    def _next_s(self) -> float:
        return (self._transfers[0][0] - self._each_bytes) * len(self._transfers) / self.bytes_per_s

    def _plan(self) -> None:
        if not self._transfers:
            return
        at_s = self._at_s + self._next_s()
        if self._timer is not None:
            if self._timer.when() <= at_s:
                return  # an early timer only plans anew
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(at_s, self._ring)

    def _ring(self) -> None:
        self._advance()
        while self._transfers and self._next_s() < _SOON_S:
            heapq.heappop(self._transfers)[2]()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._plan()


class HostLink:
    """Both directions of one machine's link, and what went through them."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.up, self.down = Direction(host.up_bps), Direction(host.down_bps)
        self.processor = Direction(host.cores * _CORE_BPS) if host.cores else None
        self.sent_bytes = defaultdict[bytes, float](float)
        """By the kind of frame."""
        self.frames = 0.0
        self.received_frames = defaultdict[bytes, float](float)
        self.received_bytes = 0.0
        self.peaks_bps = deque[tuple[float, float]](maxlen=_KEPT_ROUNDS)

    @property
    def coordination_bytes(self) -> float:
        """All bytes that this machine has sent, except chunks of the model, text and other peers' relayed frames."""
        return sum(size for kind, size in self.sent_bytes.items() if kind not in _NOT_COORDINATION)

    async def measure(self) -> None:
        """Measures until cancelled. Like a real meter it sees the rates in use, which may be below the link's."""
        self.up.carried, self.down.carried = [], []
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            peaks_bps = self.up.peak_bps(), self.down.peak_bps()
            self.up.carried = self.down.carried = None
            if all(peaks_bps):
                self.peaks_bps.append(peaks_bps)

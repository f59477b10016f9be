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

# Kinds of traffic. Most are the class names of frames.
DHT = b"DHT"
RELAYED = b"RelayData"
TEXT = b"Text"
REDUCED = (b"Part", b"Sum", b"ChunkResult")
"""The frames of the all-reduce: parts of updates, partial sums and means."""
_NOT_COORDINATION = (*REDUCED, b"InputData", b"StateChunk", TEXT, RELAYED)

_GOODPUT = 0.94
"""The share of a link's rate that remains after headers and acknowledgements."""
_QUEUE_S = 0.05
"""The assumed wait in the router of a busy link."""
_EPSILON_S = 1e-6
# These two mirror the real meter in `swarm.net.tcp.rates`.
_MIN_MEASURED_BYTES = 4_000_000
_KEPT_ROUNDS = 3
_CORE_BPS = 470e6
"""The rate at which one core encodes, checks or sums parts and means.

`peers.founding.hyperparameters` assumes 24 ns for a parameter that another peer owns. In that time a node sends it as
int2 and receives it as int3, which makes 1.3 bytes in both directions together."""
_SEGMENT_BITS = 8 * 1448

Done = Callable[[], None]


def congestion_limit_bps(loss: float, round_trip_s: float, *, is_lane: bool) -> float:
    """Return the highest rate of a stream on a path that loses packets. This is the only model of congestion control.

    Every machine is assumed to use CUBIC, which under such loss follows the formula for Reno (Mathis et al., 1997). A
    *lane*, which is a direct connection for bulk data, spreads its traffic over several TCP connections.
    """
    connections = MAX_STRIPES if is_lane else 1
    return connections * _SEGMENT_BITS / round_trip_s * math.sqrt(1.5 / loss)


class Direction:
    """An uplink or a downlink, modelled as a processor-sharing queue: all current transfers move at the same rate.

    So one counter, the bytes served to each transfer, describes the progress of all. A transfer ends when the counter
    has grown by its size, and a single timer waits for the transfer that ends next.
    """

    def __init__(self, rate_bps: float) -> None:
        self.bytes_per_s = _GOODPUT * rate_bps / 8
        self.carried: list[tuple[float, float, float]] | None = None
        """The start, end and size of each transfer that ended during the current measurement, if there is one."""
        self._served_bytes = 0.0
        """The bytes that a transfer would have moved if it had been there from the beginning."""
        self._transfers: list[tuple[float, int, Done]] = []
        """A heap, ordered by the value of `_served_bytes` at which each transfer ends."""
        self._numbers = itertools.count()
        self._updated_s = 0.0
        self._short_free_s = 0.0
        """The time at which the last short message will have passed."""
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, size_bytes: float, done: Done) -> None:
        """Begin a transfer, and call `done` at its end."""
        self._advance()
        heapq.heappush(self._transfers, (self._served_bytes + size_bytes, next(self._numbers), done))
        self._set_timer()

    async def carry(self, size_bytes: float) -> None:
        """Make a transfer, and return when it has ended."""
        has_ended = asyncio.Event()
        self.begin(size_bytes, has_ended.set)
        try:
            await has_ended.wait()
        finally:
            self.drop(has_ended.set)

    def drop(self, done: Done) -> None:
        """Abandon the transfer that was begun with this callback."""
        self._advance()
        remaining = [(end, number, callback) for end, number, callback in self._transfers if callback != done]
        self._transfers = sorted(remaining)  # a sorted list is a heap
        self._set_timer()

    def remaining_bytes(self, done: Done) -> float:
        """Return what is left of the transfer that was begun with this callback, or 0 if it has ended."""
        self._advance()
        return sum(end - self._served_bytes for end, _, callback in self._transfers if callback == done)

    def carry_short(self, now_s: float, size_bytes: float) -> float:
        """Carry a short message without setting a timer, and return the time at which it has passed.

        The current transfers are delayed by the time that the message takes.
        """
        alone_s = size_bytes / self.bytes_per_s
        self._short_free_s = max(self._short_free_s, now_s) + alone_s
        transfers = len(self._transfers)
        if not transfers:
            return self._short_free_s
        self._served_bytes -= size_bytes / transfers
        # The message gets only its share of the link, which it divides with the transfers, and waits in the router.
        return self._short_free_s + transfers * alone_s + _QUEUE_S

    def peak_bps(self) -> float:
        """Return the highest total rate in the current measurement, or 0 if too few bytes have been carried."""
        if not self.carried or sum(size_bytes for _, _, size_bytes in self.carried) < _MIN_MEASURED_BYTES:
            return 0.0
        rate_changes: list[tuple[float, float]] = []
        for from_s, to_s, size_bytes in self.carried:
            bytes_per_s = size_bytes / max(to_s - from_s, _EPSILON_S)
            rate_changes += [(from_s, bytes_per_s), (to_s, -bytes_per_s)]
        total_rates = itertools.accumulate(change for _, change in sorted(rate_changes))
        return 8 * min(self.bytes_per_s, max(total_rates))

    def _advance(self) -> None:
        """Bring `_served_bytes` up to the present."""
        now_s = monotonic_s()
        if self._transfers:
            self._served_bytes += (now_s - self._updated_s) * self.bytes_per_s / len(self._transfers)
        self._updated_s = now_s

    def _time_to_next_end_s(self) -> float:
        remaining_bytes = self._transfers[0][0] - self._served_bytes
        return remaining_bytes * len(self._transfers) / self.bytes_per_s

    def _set_timer(self) -> None:
        if not self._transfers:
            return
        next_end_s = self._updated_s + self._time_to_next_end_s()
        if self._timer is not None:
            if self._timer.when() <= next_end_s:
                return  # a timer that fires too early just sets the next one
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(next_end_s, self._end_due_transfers)

    def _end_due_transfers(self) -> None:
        self._advance()
        while self._transfers and self._time_to_next_end_s() < _EPSILON_S:
            _, _, done = heapq.heappop(self._transfers)
            done()
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._set_timer()


class HostLink:
    """Both directions of one machine's link, and counters of the traffic that went through them."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.up = Direction(host.up_bps)
        self.down = Direction(host.down_bps)
        self.processor = Direction(host.cores * _CORE_BPS) if host.cores else None
        """The node's cores, which parts and means pass through like a further link."""
        self.sent_bytes = defaultdict[bytes, float](float)
        """The bytes sent, by the kind of frame."""
        self.frames = 0.0
        """The number of frames sent."""
        self.received_frames = defaultdict[bytes, float](float)
        self.received_bytes = 0.0
        self.peaks_bps = deque[tuple[float, float]](maxlen=_KEPT_ROUNDS)
        """The highest upload and download rate in each of the last few measurements."""

    @property
    def coordination_bytes(self) -> float:
        """All bytes that this machine has sent, except chunks of the model, text and other peers' relayed frames."""
        return sum(size for kind, size in self.sent_bytes.items() if kind not in _NOT_COORDINATION)

    async def measure(self) -> None:
        """Measure until cancelled. Like a real meter, this sees the rates in use, which may be below the link's."""
        self.up.carried = []
        self.down.carried = []
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            peaks_bps = (self.up.peak_bps(), self.down.peak_bps())
            self.up.carried = None
            self.down.carried = None
            if all(peaks_bps):
                self.peaks_bps.append(peaks_bps)

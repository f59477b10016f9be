"""Keeps the lanes of an all-reduce at equal progress, so that they all finish together.

A *lane* is a stream between a peer and one owner of chunks. TCP does not share a link evenly among lanes. A lane that
gets more bandwidth finishes early, and the others are slow to use what it frees. A lane therefore waits for slower
ones, with some slack early in a round and none towards the end. It never waits for long, because a stalled peer must
not hold up the others.

If the owners are unequal, the lanes between two fast peers would also take bandwidth from a slow peer's lanes. Each
lane is therefore limited to a little more than the rate that the plan gives it, until it is nearly done.
"""

import math
from collections.abc import Generator
from contextlib import contextmanager
from typing import Protocol

from swarm.clock import monotonic_s
from swarm.net.tasks import Signal

_SLACK = 0.1
"""How far a lane may be ahead of a slower one, as a share of the slower lane's remaining work."""
# In total, a lane waits for at most `_BASE_PATIENCE_S`, plus `_PATIENCE_SHARE` of the time since the attempt began.
_BASE_PATIENCE_S = 0.5
_PATIENCE_SHARE = 0.2
_RATE_HEADROOM = 1.2
"""The factor by which a lane may exceed its planned rate."""
_UNLIMITED_FROM = 0.85
"""The progress at which a lane's rate limit is lifted, because other lanes may have finished and freed bandwidth."""


class RateLimitedStream(Protocol):
    """A stream whose sending rate can be limited."""

    def limit_rate(self, bytes_per_s: int | None) -> None: ...


class LanePacer:
    """Paces a peer's lanes that send the same kind of frame, either parts or results, in one attempt.

    `max_stall_s` limits how long a lane waits while no other lane makes progress.
    """

    def __init__(self, max_stall_s: float = math.inf) -> None:
        self.max_stall_s = max_stall_s
        self.began_s = monotonic_s()
        self.progressed = Signal()
        """Fires whenever a lane has sent a chunk or has ended."""
        self._busy: dict[tuple[int, int], set[PacedLane]] = {}
        """The lanes that have a chunk to send, by their progress. Even hundreds of lanes have few distinct values."""

    @contextmanager
    def lane(self, stream: RateLimitedStream, chunks: int, rate_bps: float | None) -> Generator[PacedLane]:
        """Pace a stream that will send `chunks` chunks. `rate_bps` is its planned rate, or None for no limit."""
        lane = PacedLane(self, stream, chunks)
        if rate_bps is not None:
            stream.limit_rate(int(_RATE_HEADROOM * rate_bps / 8))
        try:
            yield lane
        finally:
            self.mark_idle(lane)
            stream.limit_rate(None)
            self.progressed.fire()

    def mark_busy(self, lane: PacedLane) -> None:
        """Note that a lane has a chunk to send, so that faster lanes wait for it."""
        self._busy.setdefault(lane.progress, set()).add(lane)

    def mark_idle(self, lane: PacedLane) -> None:
        """Note that a lane has nothing to send at the moment, so that no other lane waits for it."""
        lanes = self._busy.get(lane.progress, set())
        lanes.discard(lane)
        if not lanes:
            self._busy.pop(lane.progress, None)

    def is_ahead(self, lane: PacedLane) -> bool:
        """Return whether a lane is too far ahead of any busy lane."""
        own_sent, own_chunks = lane.progress
        for other_sent, other_chunks in self._busy:
            other_done = other_sent / other_chunks
            slack = _SLACK * (1 - other_done)
            one_chunk = 1 / min(own_chunks, other_chunks)  # progress is counted only in whole chunks
            if own_sent / own_chunks > other_done + slack + one_chunk:
                return True
        return False


class PacedLane:
    """One lane of a `LanePacer`. Call `wait_for_turn` before sending each chunk, and `mark_sent` afterwards."""

    def __init__(self, pacer: LanePacer, stream: RateLimitedStream, chunks: int) -> None:
        self._pacer = pacer
        self._stream = stream
        self._chunks = max(1, chunks)
        self._sent = 0
        self._waited_s = 0.0

    @property
    def progress(self) -> tuple[int, int]:
        """The number of chunks that this lane has sent, and the number that it will send in total."""
        return self._sent, self._chunks

    async def wait_for_turn(self) -> None:
        """Wait until this lane is no longer ahead of a busy lane, or until its patience runs out."""
        self._pacer.mark_busy(self)
        while self._pacer.is_ahead(self):
            now_s = monotonic_s()
            patience_s = _BASE_PATIENCE_S + _PATIENCE_SHARE * (now_s - self._pacer.began_s) - self._waited_s
            has_progressed = await self._pacer.progressed.wait_within(min(patience_s, self._pacer.max_stall_s))
            self._waited_s += monotonic_s() - now_s
            if not has_progressed:
                return

    def mark_sent(self) -> None:
        """Count a sent chunk, and wake the lanes that were waiting for this one."""
        self._pacer.mark_idle(self)  # first, because the pacer has filed this lane under its old progress
        self._sent += 1
        if self._sent / self._chunks >= _UNLIMITED_FROM:
            self._stream.limit_rate(None)
        self._pacer.progressed.fire()

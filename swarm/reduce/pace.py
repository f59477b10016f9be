"""Keeps a peer's lanes at equal progress, so that its link is full until the last lane ends.

TCP does not share a link evenly between lanes. A lane that gets more ends early, and the other lanes use the freed
bandwidth only slowly. So a lane waits for slower lanes: with some slack early in a round, with none towards the end. It
never waits for long, because a stalled peer must not hold up the rest.

If owners are unequal, the lanes between two fast peers would also take bandwidth from a slow peer's lanes. So each lane
is limited to a little more than the rate at which it ends with the others. The limit is lifted near the lane's end.
"""

import math
from collections.abc import Generator
from contextlib import contextmanager
from typing import Protocol

from swarm.clock import monotonic_s
from swarm.net.tasks import Signal

_SLACK = 0.1
"""How far a lane may be ahead of a slower one: this part of the slower lane's remaining work, and one chunk more."""
_PATIENCE_S = 0.5
_PATIENCE = 0.2
"""A lane waits for slower lanes for at most `_PATIENCE_S`, plus this part of the time since the attempt began."""
_HEADROOM = 1.2
_FREE_FROM = 0.85
"""Progress at which a lane's limit is lifted: other lanes may have ended by then and freed bandwidth."""


class Limited(Protocol):
    """A stream with a rate that can be limited."""

    def limit_rate(self, bytes_per_s: int | None) -> None: ...


class Pace:
    """The lanes of one peer in one attempt that carry the same kind of frame."""

    def __init__(self, longest_s: float = math.inf) -> None:
        """`longest_s` limits how long a lane waits while no other lane moves."""
        self.longest_s = longest_s
        self.began_s = monotonic_s()
        self.moved = Signal()
        self._busy: dict[tuple[int, int], set[PacedLane]] = {}
        """Lanes that have a chunk at hand, by chunks sent and in all. Hundreds of lanes are at a few such places."""

    @contextmanager
    def lane(self, stream: Limited, chunks: int, rate_bps: float | None) -> "Generator[PacedLane]":
        """A lane for `chunks` chunks. It needs `rate_bps` to end with the others; None sets no limit."""
        lane = PacedLane(self, stream, chunks)
        if rate_bps is not None:
            stream.limit_rate(int(_HEADROOM * rate_bps / 8))
        try:
            yield lane
        finally:
            self.rests(lane)
            stream.limit_rate(None)
            self.moved.fire()

    def works(self, lane: "PacedLane") -> None:
        self._busy.setdefault(lane.place, set()).add(lane)

    def rests(self, lane: "PacedLane") -> None:
        lanes = self._busy.get(lane.place, set())
        lanes.discard(lane)
        if not lanes:
            self._busy.pop(lane.place, None)

    def is_ahead(self, lane: "PacedLane") -> bool:
        """Whether another lane that has a chunk at hand is behind this one."""
        return any(lane.is_ahead_of(next(iter(others))) for others in self._busy.values())


class PacedLane:
    """One lane's turns."""

    def __init__(self, pace: Pace, stream: Limited, chunks: int) -> None:
        self._pace = pace
        self._stream = stream
        self._chunks = max(1, chunks)
        self._sent = 0
        self._waited_s = 0.0

    @property
    def place(self) -> tuple[int, int]:
        return self._sent, self._chunks

    @property
    def progress(self) -> float:
        return self._sent / self._chunks

    async def turn(self) -> None:
        """Waits while this lane, which has a chunk to send, is ahead of another lane that has one too."""
        self._pace.works(self)
        while self._pace.is_ahead(self):
            now_s = monotonic_s()
            patience_s = _PATIENCE_S + _PATIENCE * (now_s - self._pace.began_s) - self._waited_s
            has_moved = await self._pace.moved.wait_within(min(patience_s, self._pace.longest_s))
            self._waited_s += monotonic_s() - now_s
            if not has_moved:
                return

    def sent(self) -> None:
        self._pace.rests(self)
        self._sent += 1
        if self.progress >= _FREE_FROM:
            self._stream.limit_rate(None)
        self._pace.moved.fire()

    def is_ahead_of(self, other: "PacedLane") -> bool:
        """Whether this lane is ahead by more than the slack, plus one chunk because progress counts whole chunks."""
        chunk = 1 / min(self._chunks, other._chunks)
        return self.progress > other.progress + _SLACK * (1 - other.progress) + chunk

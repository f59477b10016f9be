"""Keeps an attempt's lanes moving: `LanePacer` holds them at equal progress, and `SilenceDetector` finds peers that have stopped.

TCP does not share a link evenly between lanes. A lane that gets more ends early, and the other lanes use the freed
bandwidth only slowly. So a lane waits for slower lanes: with some slack early in a round, with none towards the end. It
never waits for long, because a stalled peer must not hold up the rest.

If owners are unequal, the lanes between two fast peers would also take bandwidth from a slow peer's lanes. So each lane
is limited to a little more than the rate at which it ends with the others. The limit is lifted near the lane's end.
"""

import asyncio
import itertools
import math
from collections import Counter, deque
from collections.abc import Callable, Generator, Mapping, Set
from contextlib import contextmanager
from typing import Protocol

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.tasks import Signal
from swarm.net.transport import StreamLostError

_SLACK = 0.1
"""How far a lane may be ahead of a slower one: this part of the slower lane's remaining work, and one chunk more."""
_PATIENCE_S = 0.5
_PATIENCE = 0.2
"""A lane waits for slower lanes for at most `_PATIENCE_S`, plus this part of the time since the attempt began."""
_HEADROOM = 1.2
_FREE_FROM = 0.85
"""Progress at which a lane's limit is lifted: other lanes may have ended by then and freed bandwidth."""
QUIET_S = 4.0
"""A peer that has sent nothing for so long is asked whether it is there."""
_QUIET_BEATS = 4
_LOOK_EVERY_S = 1.0
_ANSWER_LIMIT_S = 3.0
_MISSED = 3
"""A peer counts as dead after this many questions in a row without an answer or any other frame from it."""
_ASKED_AT_ONCE = 16
"""The most peers asked at one look. The others follow later, so busy peers are not asked often."""
_GRACE_S = 20.0
"""A straggler may hold an owner up for so long, whatever it has sent."""


class Limited(Protocol):
    """A stream with a rate that can be limited."""

    def limit_rate(self, bytes_per_s: int | None) -> None: ...


class LanePacer:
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
        """Whether a lane is ahead of another one that has a chunk at hand.

        It may lead by the slack, plus one chunk because progress counts whole chunks.
        """
        own_sent, own_chunks = lane.place
        return any(
            own_sent / own_chunks > sent / chunks + _SLACK * (1 - sent / chunks) + 1 / min(own_chunks, chunks)
            for sent, chunks in self._busy
        )


class PacedLane:
    """One lane's turns."""

    def __init__(self, pace: LanePacer, stream: Limited, chunks: int) -> None:
        self._pace = pace
        self._stream = stream
        self._chunks = max(1, chunks)
        self._sent = 0
        self._waited_s = 0.0

    @property
    def place(self) -> tuple[int, int]:
        return self._sent, self._chunks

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
        if self._sent / self._chunks >= _FREE_FROM:
            self._stream.limit_rate(None)
        self._pace.moved.fire()


class ChunkQueue:
    """An owner's unfinished chunks and their places in the order of work. Changes take constant time on average."""

    def __init__(self) -> None:
        self._places: dict[int, int] = {}
        self._in_order: deque[tuple[int, int]] = deque()
        """(place, chunk) in order of places. Finished chunks are removed when they reach the front."""
        self._next = 0

    def __len__(self) -> int:
        return len(self._places)

    def __contains__(self, chunk: int) -> bool:
        return chunk in self._places

    def append(self, chunk: int) -> None:
        self._places[chunk] = self._next
        self._in_order.append((self._next, chunk))
        self._next += 1

    def discard(self, chunk: int) -> None:
        self._places.pop(chunk, None)

    def of(self, chunk: int) -> int:
        """A chunk's place; 0 if it has none."""
        return self._places.get(chunk, 0)

    def front(self, count: int) -> list[int]:
        """Unfinished chunks within `count` places from the first one."""
        until = self.first + count
        near = itertools.takewhile(lambda placed: placed[0] < until, self._in_order)
        return [chunk for place, chunk in near if self._places.get(chunk) == place]

    @property
    def first(self) -> int:
        """The place of the first unfinished chunk; 0 if there is none."""
        while self._in_order:
            place, chunk = self._in_order[0]
            if self._places.get(chunk) == place:
                return place
            self._in_order.popleft()
        return 0


class Stragglers:
    """Finds the senders that hold an owner up for longer than their parts may take.

    A deadline cannot do that: it allows for the busiest link, and follows the rounds that a straggler has made longer.
    Only the time in which at least half of the senders are waiting counts, so an owner's own slow link blames nobody.
    """

    def __init__(self, part_s: Callable[[int], float]) -> None:
        """`part_s` gives the seconds that each part of a seat may take."""
        self._part_s = part_s
        self.parts: Counter[int] = Counter()
        """How many have come from each seat."""
        self._held_s: dict[int, float] = {}
        self._looked_s = monotonic_s()

    def among(self, awaited: Set[int]) -> list[int]:
        """The stragglers among the seats that the owner waits for. Call this every few seconds."""
        before_s, self._looked_s = self._looked_s, monotonic_s()
        most = max((self.parts[participant] for participant in awaited), default=0)
        if sum(count > most for count in self.parts.values()) < len(awaited):
            return []
        self._held_s |= {
            participant: self._held_s.get(participant, 0.0) + self._looked_s - before_s for participant in awaited
        }
        over_s = {
            participant: self._held_s[participant] - _GRACE_S
            for participant in sorted(awaited)
            if self._held_s[participant] > _GRACE_S
        }
        return [
            participant
            for participant in over_s
            if over_s[participant] > (self.parts[participant] + 1) * self._part_s(participant)
        ]


class SilenceDetector:
    """Finds silent peers: peers that owe something, send nothing, and do not answer questions either.

    This tells dead, hanging or disconnected peers from slow or busy ones, within seconds and whatever the size of the
    model. A peer that answers but sends nothing is given up after a while, unless it may have to wait for other peers.
    Only runs with scaled deadlines (`Deadlines.are_scaled`) use this, because their deadlines may be
    long.
    """

    def __init__(self, caller: Caller, undialable: Set[PeerId], on_silent: Callable[[PeerId], None]) -> None:
        """`on_silent` is called with each silent peer. Peers that cannot be dialled are not asked questions."""
        self._caller = caller
        self._undialable = undialable
        self._on_silent = on_silent
        self._came_s: dict[PeerId, float] = {}
        """When a peer last sent something that was due, or began to owe something."""
        self._heard_s: dict[PeerId, float] = {}
        """The same, but answers to questions count as well."""
        self._missed: Counter[PeerId] = Counter()

    def heard(self, peer: PeerId) -> None:
        """Notes that a peer has sent something that was due."""
        self._came_s[peer] = monotonic_s()
        self._mark_alive(peer)

    async def watch(self, awaited: Callable[[], Mapping[PeerId, float]], beat_s: float = 0.0) -> None:
        """Watches until cancelled.

        Args:
            awaited: the peers that owe something now, each with the seconds for which it may send nothing but answers.
            beat_s: `Run.beat_s`. In long rounds, owners with full uplinks get fewer questions.
        """
        quiet_s = max(QUIET_S, _QUIET_BEATS * beat_s)
        due: Mapping[PeerId, float] = {}
        while True:
            await asyncio.sleep(max(_LOOK_EVERY_S, beat_s))
            before, due, now_s = due, awaited(), monotonic_s()
            for peer in due.keys() - before.keys():
                self.heard(peer)  # this peer owed nothing until now
            for peer, limit_s in due.items():
                if now_s - self._came_s[peer] > limit_s:
                    self._on_silent(peer)
            quiet = [peer for peer in due.keys() - self._undialable if now_s - self._heard_s[peer] >= quiet_s]
            quiet.sort(key=lambda peer: (self._heard_s[peer], peer))
            await asyncio.gather(*(self._probe(peer) for peer in quiet[:_ASKED_AT_ONCE]))

    async def _probe(self, peer: PeerId) -> None:
        asked_s = monotonic_s()
        try:
            await self._caller.ask(peer, wire.GetStatus(), wire.Status, wire.MAX_REQUEST_BYTES, _ANSWER_LIMIT_S)
        except ProtocolError:
            pass  # a peer that refuses is there
        except StreamLostError:
            if self._heard_s[peer] > asked_s:
                return
            self._missed[peer] += 1
            if self._missed[peer] == _MISSED:
                self._on_silent(peer)
            return
        self._mark_alive(peer)

    def _mark_alive(self, peer: PeerId) -> None:
        self._heard_s[peer] = monotonic_s()
        self._missed.pop(peer, None)

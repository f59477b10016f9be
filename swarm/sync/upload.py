"""Shares a donor's uplink between rounds and downloads, and limits how many peers download at once.

Between the data phases of rounds, downloads get the whole uplink. During one, training comes first. On a home link the
round needs everything, so downloads get a tenth: that is far below the fifth that a round may lose, and newcomers make
progress even if rounds never pause. A server waits for slower peers most of the time, and gives what the round leaves.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import asynccontextmanager

from swarm import events
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.tasks import Signal

SHARE = 0.1
"""Least share of the measured uplink that a donor may use during a round's data phase."""
_UNMEASURED_BPS = 10_000_000
"""Assumed uplink before any round has measured it."""
_MARGIN = 1.5
"""A round is left this many times the rate that it needs. So if downloads slow a round down, their share falls."""
_WINDOW_S = 20.0
"""Downloads measure the uplink over this time, beside which the buffers of their streams count little."""
_KEPT_WINDOWS = 30
_LINKS_PER_SLOT = 5
"""A download has a place for so many times the charter's slowest link: half of a home PC's downlink."""
_MAX_SLOTS = 32
BUSY = "busy"
"""Code of the refusal that asks a peer to come again a little later."""
KEEP_ALIVE_EVERY_S = 10.0
"""How often a guest is told that its piece waits for its turn: a slow uplink may take minutes for one."""
IDLE_LIMIT_S = 60.0
"""How long a guest may be silent before it loses its place."""


class Upload:
    """The uplink of one donor, shared by all peers that it gives to."""

    def __init__(self, up_bps: Callable[[], int], run: Run | None = None) -> None:
        """`up_bps` returns the measured uplink in bits per second; 0 before the first measurement."""
        self._up_bps = up_bps
        self._run = run
        self._round_bits = 0
        """The most that the current round can make this peer send."""
        self._reduces_s = deque[float](maxlen=3)
        self._given_bps = deque[float](maxlen=_KEPT_WINDOWS)
        self._window_s, self._window_bytes = 0.0, 0
        self._is_yielding = False
        self._free_s = 0.0
        """When the donor's share has carried everything that was let go so far."""
        self._changed = Signal()

    @property
    def places(self) -> int:
        """Downloads at once that keep this uplink busy; 0 if that is not known."""
        if self._run is None or not self._run.charter.deadlines.are_scaled:
            return 0
        slowest_bps = self._run.charter.deadlines.slowest_bps
        return min(_MAX_SLOTS, int(self._link_bps / (_LINKS_PER_SLOT * slowest_bps)))

    @property
    def _link_bps(self) -> float:
        """Rounds among slow peers never show what a fast uplink can do, but downloads do."""
        return max([self._up_bps(), *self._given_bps])

    def see(self, event: events.AnyEvent) -> None:
        """Learns from this peer's own events whether a data phase is on.

        The phase ends with the round, not when this peer has all results: other peers may still fetch theirs from it.
        """
        match event:
            case events.RosterReady():
                self._is_yielding = True
                if self._run is not None:
                    run = self._run.of_round(event.round)
                    self._round_bits = 8 * (len(event.peers) - 1) * run.encoded_bytes_total + 8 * run.part_bytes_total
            case events.Reduced() if event.reduce_s > 0:
                self._reduces_s.append(event.reduce_s)
            case (
                events.RoundCommitted()
                | events.RoundRejected()
                | events.RoundEmpty()
                | events.RoundAborted()
                | events.RoundInDoubt()
                | events.CaughtUp()
            ):
                self._is_yielding = False
                self._free_s = 0.0
                self._changed.fire()
            case _:
                pass

    async def turn(self, size_bytes: int) -> None:
        """Waits until so many bytes may go."""
        if self._is_yielding:
            share_bps = SHARE * (self._up_bps() or _UNMEASURED_BPS)
            if self._run is not None and self._reduces_s:
                share_bps = max(share_bps, self._link_bps - _MARGIN * self._round_bits / min(self._reduces_s))
            cost_s = 8 * size_bytes / share_bps
            self._free_s = until_s = max(monotonic_s(), self._free_s) + cost_s
            try:
                while self._is_yielding and (left_s := until_s - monotonic_s()) > 0:
                    await self._changed.wait_within(left_s)
            except asyncio.CancelledError:
                self._free_s -= cost_s  # a guest that gives up costs the others no time
                raise
        lasted_s = monotonic_s() - self._window_s
        if lasted_s >= _WINDOW_S:
            self._given_bps.append(8 * self._window_bytes / lasted_s)
            self._window_s, self._window_bytes = monotonic_s(), 0
        self._window_bytes += size_bytes


def unlimited_upload() -> Upload:
    """An unlimited upload, for a donor that takes part in no rounds."""
    return Upload(lambda: 0)


class DownloadSlots:
    """A limited number of places, one for each peer. A fast uplink has more than `most`."""

    def __init__(self, most: int, upload: Upload) -> None:
        self._most = most
        self._upload = upload
        self._served: dict[PeerId, asyncio.Task[None]] = {}

    @asynccontextmanager
    async def take_slot(self, guest: PeerId) -> AsyncGenerator[bool]:
        """Takes a place for this peer while the block runs; yields whether there was one."""
        # A peer that asks again has given up its earlier stream, and gets the place of that stream.
        earlier = self._served.pop(guest, None)
        if earlier is not None:
            earlier.cancel()
        if len(self._served) >= max(self._most, self._upload.places):
            yield False
            return
        task = asyncio.current_task()
        assert task is not None
        self._served[guest] = task
        try:
            yield True
        finally:
            if self._served.get(guest) is task:
                del self._served[guest]

    async def turn(self, stream: AuditedStream, size_bytes: int) -> None:
        """Waits until so many bytes may go; meanwhile the guest hears that this donor has not stalled."""
        turn = asyncio.create_task(self._upload.turn(size_bytes))
        try:
            while not (await asyncio.wait([turn], timeout=KEEP_ALIVE_EVERY_S))[0]:
                await stream.send(wire.Waiting(0, 0))
            turn.result()
        finally:
            turn.cancel()


def note_requested(wanted: Collection[int], asked: set[int], pieces: int, *, of: str) -> None:
    """Adds `wanted` pieces to `asked`. Raises ProtocolError for pieces that do not exist or were asked for before."""
    for index in wanted:
        if not 0 <= index < pieces:
            raise ProtocolError(f"{of} has {pieces} pieces, there is no piece {index}")
        if index in asked:
            raise ProtocolError(f"a request for the same piece of {of} twice")
        asked.add(index)

"""Fetches a state, or a file of a corpus, in pieces from many donors at once. Each piece is checked on arrival.

Every donor has its own stream, over which it is asked for a few pieces ahead (`PieceScheduler`). Before it gives any piece,
it must show the right digests of all pieces. A donor that sends a wrong piece is dropped for good. A donor that stalls
or is lost leaves its pieces to the others. A busy donor is asked again.

Subclasses say which data is fetched and where it is kept.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Literal

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.tasks import Signal, all_of, first_of
from swarm.net.transport import StreamLostError
from swarm.sync.upload import BUSY, KEEP_ALIVE_EVERY_S

WINDOW_S = 1.0
MIN_WINDOW, MAX_WINDOW = 2, 32
_MAX_ASKED = 2
"""Donors that one piece is asked from at a time."""
_NEWEST_SHARE = 0.3
"""Weight of the newest piece in a donor's smoothed time per piece."""
_UNPROVEN_S = 1.0
"""Assumed time per piece of a donor that has given none yet, for taking over another donor's piece."""
ASK_LIMIT_S = 5.0
STALL_LIMIT_S = 30.0
"""How long a donor may be silent. Donors that have nothing else to do take over its pieces sooner."""
_TURN_LIMIT_S = 600.0
"""How long a donor may promise a piece that waits for its turn (`upload.py`)."""
_MAX_WAITS = 2 * round(_TURN_LIMIT_S / KEEP_ALIVE_EVERY_S)
"""How often a donor may promise the same piece: a flood of promises would keep this peer busy."""
_BUSY_PAUSE_S = 5.0
_BUSY_BEATS = 6
_BUSY_PATIENCE_S = 600.0
"""How long a busy donor is asked again."""
_LOST_PAUSE_S = 2.0
_LOST_TRIES = 2
"""Streams in a row that a donor may lose without having given a piece."""
_POLL_EVERY_S = 1.0
"""How often a donor that owes nothing is considered for a late piece of another donor."""


@dataclass
class _SourceQueue:
    """One donor's pieces, in the order they were asked for."""

    asked: list[int] = field(default_factory=list[int])
    piece_s: float | None = None
    """Smoothed time per piece; None before the first."""
    since_s: float = 0.0
    """When its last piece came, or when it was asked while it owed none."""


class PieceScheduler:
    """The missing pieces of one download, and the donors that were asked for them. Pure: time is an argument.

    Every donor owes a window of pieces, about a second's worth at the rate that it has shown. So its link never waits
    for the next request. Once every piece has been asked for, a donor with room takes over the piece that a slower
    donor would send last. The first copy counts. So a slow or silent donor delays only itself, and at most the pieces
    that it owes are sent twice.
    """

    def __init__(self, missing: Iterable[int]) -> None:
        self._missing = dict.fromkeys(missing)
        self._unasked = list(reversed(list(self._missing)))
        self._queues: dict[PeerId, _SourceQueue] = {}

    @property
    def left(self) -> int:
        """Pieces that are not here yet."""
        return len(self._missing)

    def asked_of(self, donor: PeerId) -> tuple[int, ...]:
        """Pieces that a donor owes, in order."""
        line = self._queues.get(donor)
        return () if line is None else tuple(line.asked)

    def ask(self, donor: PeerId, now_s: float) -> tuple[int, ...]:
        """Pieces to ask a donor for now. They count as asked from then on."""
        line = self._queues.setdefault(donor, _SourceQueue(since_s=now_s))
        if not line.asked:
            line.since_s = now_s
        room = _window(line.piece_s) - len(line.asked)
        fresh = [self._unasked.pop() for _ in range(min(room, len(self._unasked)))]
        if not fresh and room > 0:
            fresh = self._take_over(donor, line, now_s)
        line.asked += fresh
        return tuple(fresh)

    def is_missing(self, index: int) -> bool:
        return index in self._missing

    def arrived(self, donor: PeerId, index: int, now_s: float) -> bool:
        """Notes a verified piece from a donor that owed it; returns whether it is the first copy."""
        line = self._queues[donor]
        line.asked.remove(index)
        took_s = now_s - line.since_s
        line.piece_s = took_s if line.piece_s is None else line.piece_s + _NEWEST_SHARE * (took_s - line.piece_s)
        line.since_s = now_s
        is_first = index in self._missing
        self._missing.pop(index, None)
        return is_first

    def leave(self, donor: PeerId) -> None:
        """Forgets a lost donor. Pieces that only this donor was asked for will be asked for again."""
        line = self._queues.pop(donor, None)
        for index in reversed(line.asked if line is not None else ()):
            if index in self._missing and not any(index in other.asked for other in self._queues.values()):
                self._unasked.append(index)

    def _take_over(self, donor: PeerId, line: _SourceQueue, now_s: float) -> list[int]:
        """The piece that other donors would send last, if `donor` is quicker."""
        mine_s = (len(line.asked) + 1) * (line.piece_s or _UNPROVEN_S)
        awaited: list[tuple[float, int]] = []  # the seconds until a piece should come, and the piece
        for other, theirs in self._queues.items():
            if other == donor:
                continue
            # A donor that is silent for longer than its pieces usually take counts as that slow.
            silent_s = now_s - theirs.since_s
            piece_s = float("inf") if theirs.piece_s is None else max(theirs.piece_s, silent_s)
            for place, index in enumerate(theirs.asked):
                askers = sum(index in one.asked for one in self._queues.values())
                if index in self._missing and askers < _MAX_ASKED and index not in line.asked:
                    awaited.append(((place + 1) * piece_s, index))
        return [max(awaited)[1]] if awaited and max(awaited)[0] > mine_s else []


def _window(piece_s: float | None) -> int:
    if piece_s is None:
        return MIN_WINDOW
    return MAX_WINDOW if piece_s * MAX_WINDOW <= WINDOW_S else max(MIN_WINDOW, 1 + int(WINDOW_S / piece_s))


class BadPieceError(ProtocolError):
    """A donor sent a wrong piece, or one that it was not asked for. No change of chains explains that."""


class PieceDownload(ABC):
    """One download from many donors."""

    def __init__(
        self, caller: Caller, bad_sources: set[PeerId], report: Callable[[PeerId, str], None], subject: str
    ) -> None:
        """
        Args:
            liars: donors that are not asked; donors that send wrong digests or pieces are added.
            report: is called with each donor that is given up, and the reason.
            subject: name of the data in those reports, such as "the state".
        """
        self._caller = caller
        self._bad_sources = bad_sources
        self._report = report
        self._subject = subject
        self._pieces: PieceScheduler | None = None
        """None until a donor has shown the digests."""
        self._changed = Signal()
        self._active: set[PeerId] = set()
        self._refused: set[PeerId] = set()
        """Donors whose refusal was reported: once each, though a busy donor is asked again and again."""
        self.received_bytes = 0
        """Bytes of all pieces that came, second copies and wrong pieces included."""
        self._beat_s = 0.0
        """`Run.beat_s`, where a subclass knows it: long downloads ask busy donors less often."""
        self.is_refused = False
        """Whether a donor that answered lacks the data, or stayed busy for `_BUSY_PATIENCE_S`."""
        self.is_queued = False
        """Whether a donor was busy."""

    # --- what is fetched ----------------------------------------------------------------------------------------------

    @abstractmethod
    def _request(self, wanted: tuple[int, ...]) -> wire.Frame:
        """The request for these pieces; the first request on a stream wants none."""

    @abstractmethod
    async def _receive_digests(self, stream: AuditedStream) -> wire.Missing | wire.Refusal | None:
        """Receives a donor's digests, and makes `_pieces` with the first right ones.

        Raises:
            ProtocolError: the digests are of other data.
        """

    @abstractmethod
    async def _receive(self, stream: AuditedStream) -> tuple[int, bytes] | wire.Waiting | wire.Missing:
        """The next piece; `Missing` if the donor no longer has the data. Raises TimeoutError."""

    @abstractmethod
    def _is_valid(self, index: int, data: bytes) -> bool:
        """Whether the piece has the digest that the donors have shown."""

    @abstractmethod
    async def _keep(self, index: int, data: bytes) -> None:
        """Stores a right piece. The same piece may come from two donors at once."""

    def _report_progress(self, *, is_due: bool) -> None:  # noqa: B027
        """Reports the progress; does nothing by default."""

    # --- fetching -----------------------------------------------------------------------------------------------------

    async def gather(self, donors: Sequence[PeerId]) -> bool:
        """Fetches all pieces; returns False if these donors cannot complete them."""
        await first_of(self._until_complete(), all_of(*(self._fetch_from(donor) for donor in donors)))
        return self._is_complete

    @property
    def _is_complete(self) -> bool:
        return self._pieces is not None and not self._pieces.left

    async def _until_complete(self) -> None:
        while not self._is_complete:
            await self._changed.wait()

    async def _fetch_from(self, donor: PeerId) -> None:
        """Fetches from one donor until all pieces are here or the donor is given up."""
        until_s = monotonic_s() + _BUSY_PATIENCE_S
        lost = 0
        while donor not in self._bad_sources and lost < _LOST_TRIES and monotonic_s() < until_s:
            before = self.received_bytes
            match await self._visit(donor):
                case "busy":
                    self.is_queued = True
                    await asyncio.sleep(max(_BUSY_PAUSE_S, _BUSY_BEATS * self._beat_s))
                    self.is_refused |= monotonic_s() >= until_s
                case "lost":
                    lost = 1 if self.received_bytes > before else lost + 1
                    until_s = monotonic_s() + _BUSY_PATIENCE_S
                    await asyncio.sleep(_LOST_PAUSE_S)
                case "over":
                    return

    async def _visit(self, donor: PeerId) -> Literal["busy", "lost", "over"]:
        """Opens one stream to a donor, fetches over it, and returns how it ended."""
        try:
            stream = await self._caller.open_bulk(donor, self._request(()), ASK_LIMIT_S)
        except StreamLostError as error:
            self._report(donor, str(error))
            return "lost"
        try:
            refused = await self._receive_digests(stream)
            if isinstance(refused, wire.Missing):
                self.is_refused = True
                return "over"
            if refused is not None:
                if donor not in self._refused:
                    self._report(donor, f"gives no {self._subject.removeprefix('the ')}: {refused.reason}")
                self._refused.add(donor)
                return "busy" if refused.code == BUSY else "over"
            self._active.add(donor)
            await self._take(donor, stream)
        except ProtocolError as error:
            self._bad_sources.add(donor)
            if isinstance(error, BadPieceError):
                self._distrust(donor)
            self._report(donor, f"dropped as a source of {self._subject}: {error}")
        except TimeoutError:
            self._report(donor, f"gave no piece of {self._subject} in time")
        except StreamLostError as error:
            self._report(donor, str(error))
            return "lost"
        finally:
            stream.close()
            self._active.discard(donor)
            if self._pieces is not None:
                self._pieces.leave(donor)
                self._changed.fire()
        return "over"

    def _distrust(self, donor: PeerId) -> None:  # noqa: B027
        """Is called with a donor that showed the right digests and sent other pieces; does nothing by default."""

    async def _take(self, donor: PeerId, stream: AuditedStream) -> None:
        """Requests, receives and checks pieces until all are here.

        Raises:
            ProtocolError: the donor sent a piece that is wrong or that it was not asked for.
            TimeoutError: the donor gave nothing for too long.
        """
        assert self._pieces is not None
        while self._pieces.left:
            wanted = self._pieces.ask(donor, monotonic_s())
            if wanted:
                await stream.send(self._request(wanted))
            if not self._pieces.asked_of(donor):
                await self._changed.wait_within(max(_POLL_EVERY_S, self._beat_s))
                continue
            answer = await self._next_piece(stream)
            if isinstance(answer, wire.Missing):
                return
            index, data = answer
            came_s = monotonic_s()
            self.received_bytes += len(data)
            if index not in self._pieces.asked_of(donor):
                raise BadPieceError(f"it sent piece {index}, which it was not asked for")
            if not self._is_valid(index, data):
                raise BadPieceError(f"it sent a piece {index} that is not what its digest says")
            if self._pieces.is_missing(index):
                await self._keep(index, data)  # stored before it counts: the last piece completes the download
            self._pieces.arrived(donor, index, came_s)
            self._report_progress(is_due=not self._pieces.left)
            if not self._pieces.left:
                self._changed.fire()

    async def _next_piece(self, stream: AuditedStream) -> tuple[int, bytes] | wire.Missing:
        """The donor's next piece. Raises TimeoutError if the donor is silent, or only promises pieces for too long."""
        until_s = monotonic_s() + _TURN_LIMIT_S
        for _ in range(_MAX_WAITS):
            async with asyncio.timeout(max(0.0, until_s - monotonic_s())):
                answer = await self._receive(stream)
            if not isinstance(answer, wire.Waiting):
                return answer
        raise TimeoutError

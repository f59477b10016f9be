"""Downloads a state or a corpus's file in pieces, from many peers (sources) at once, checking each piece on arrival.

Every source has its own stream. It must first show the correct digests of all pieces, and is then kept busy with
requests for a few pieces ahead (`PieceScheduler`). A source that sends a wrong piece is dropped for good. One that
stalls or disappears leaves its pieces to the others, and one that is busy is asked again later.

Subclasses of `PieceDownload` define which data is fetched, and where it is stored.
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
"""A source is asked for as many pieces ahead as it sends in this time, within the two limits below."""
MIN_WINDOW = 2
MAX_WINDOW = 32
_MAX_ASKED = 2
"""The most sources that are asked for the same piece at a time."""
_NEWEST_SHARE = 0.3
"""The weight of the newest piece in a source's moving average of the time per piece."""
_UNPROVEN_S = 1.0
"""The time per piece that is assumed for a source that has sent none yet, when it might take over another's piece."""
ASK_LIMIT_S = 5.0
STALL_LIMIT_S = 30.0
"""How long a source may be silent. Sources that have nothing else to do take over its pieces sooner."""
_TURN_LIMIT_S = 600.0
"""How long a source may send keep-alives for a piece that is waiting for its uplink (`upload.py`)."""
_MAX_WAITS = 2 * round(_TURN_LIMIT_S / KEEP_ALIVE_EVERY_S)
"""The most keep-alives for one piece, because a flood of them would keep this peer busy."""
_BUSY_PAUSE_S = 5.0
"""A busy source is asked again after this time, or after `_BUSY_BEATS` polling intervals if that is longer."""
_BUSY_BEATS = 6
_BUSY_PATIENCE_S = 600.0
"""How long to keep asking a busy source."""
_LOST_PAUSE_S = 2.0
_LOST_TRIES = 2
"""The number of streams in a row that a source may lose without having sent a piece."""
_POLL_EVERY_S = 1.0
"""How often an idle source is considered for taking over another source's late piece."""


@dataclass
class _SourceQueue:
    """The pieces that one source owes, and its speed."""

    asked: list[int] = field(default_factory=list[int])
    """The outstanding pieces, in the order in which they were requested."""
    piece_s: float | None = None
    """The moving average of the time per piece, or None before the first one."""
    since_s: float = 0.0
    """When its last piece arrived, or when it was asked while it owed none."""


class PieceScheduler:
    """Decides which source is asked for which missing piece. It does no I/O, and takes the time as an argument.

    Every source owes a window of pieces, about a second's worth at the rate that it has shown, so its link never waits
    for the next request. Once every piece has been requested, a source with spare capacity takes over the piece that a
    slower one would send last, and the first copy to arrive counts. A slow or silent source therefore cannot delay the
    download, and at most the pieces that it owes are sent twice.
    """

    def __init__(self, missing: Iterable[int]) -> None:
        self._missing = dict.fromkeys(missing)
        self._unasked = list(reversed(list(self._missing)))
        """The pieces that no source owes, as a stack with the next one at the end."""
        self._queues: dict[PeerId, _SourceQueue] = {}

    @property
    def left(self) -> int:
        """The number of pieces that have not arrived yet."""
        return len(self._missing)

    def owed_by(self, source: PeerId) -> tuple[int, ...]:
        """Return the pieces that a source owes, in order."""
        queue = self._queues.get(source)
        return () if queue is None else tuple(queue.asked)

    def ask(self, source: PeerId, now_s: float) -> tuple[int, ...]:
        """Return the pieces to request from a source now, and count them as requested."""
        queue = self._queues.setdefault(source, _SourceQueue(since_s=now_s))
        if not queue.asked:
            queue.since_s = now_s

        capacity = _window(queue.piece_s) - len(queue.asked)
        pieces = [self._unasked.pop() for _ in range(min(capacity, len(self._unasked)))]
        if not pieces and capacity > 0:
            pieces = self._take_over(source, queue, now_s)
        queue.asked += pieces
        return tuple(pieces)

    def is_missing(self, index: int) -> bool:
        return index in self._missing

    def note_arrival(self, source: PeerId, index: int, now_s: float) -> bool:
        """Note a verified piece from a source that owed it, and return whether it is the first copy."""
        queue = self._queues[source]
        queue.asked.remove(index)
        took_s = now_s - queue.since_s
        if queue.piece_s is None:
            queue.piece_s = took_s
        else:
            queue.piece_s += _NEWEST_SHARE * (took_s - queue.piece_s)
        queue.since_s = now_s

        is_first = index in self._missing
        self._missing.pop(index, None)
        return is_first

    def leave(self, source: PeerId) -> None:
        """Forget a lost source. The pieces that nobody else owes will be requested again."""
        queue = self._queues.pop(source, None)
        if queue is None:
            return
        for index in reversed(queue.asked):
            if index in self._missing and not self._count_sources(index):
                self._unasked.append(index)

    def _count_sources(self, index: int) -> int:
        """Return the number of sources that owe a piece."""
        return sum(index in queue.asked for queue in self._queues.values())

    def _take_over(self, source: PeerId, queue: _SourceQueue, now_s: float) -> list[int]:
        """Return the piece that other sources would send last, if `source` would be quicker, or else none."""
        candidates: list[tuple[float, int]] = []  # The seconds until a piece is expected, and its index.
        for other, other_queue in self._queues.items():
            if other == source:
                continue
            # A source that has been silent for longer than its pieces usually take counts as that slow.
            silent_s = now_s - other_queue.since_s
            piece_s = float("inf") if other_queue.piece_s is None else max(other_queue.piece_s, silent_s)
            for position, index in enumerate(other_queue.asked, start=1):
                if index in self._missing and self._count_sources(index) < _MAX_ASKED and index not in queue.asked:
                    candidates.append((position * piece_s, index))
        if not candidates:
            return []

        expected_s, index = max(candidates)
        own_s = (len(queue.asked) + 1) * (queue.piece_s or _UNPROVEN_S)
        return [index] if expected_s > own_s else []


def _window(piece_s: float | None) -> int:
    """Return how many pieces a source with this time per piece should owe."""
    if piece_s is None:
        return MIN_WINDOW
    if piece_s * MAX_WINDOW <= WINDOW_S:
        return MAX_WINDOW
    return max(MIN_WINDOW, 1 + int(WINDOW_S / piece_s))


class BadPieceError(ProtocolError):
    """A source sent a wrong piece, or one that it was not asked for. Being on another chain cannot explain that."""


class PieceDownload(ABC):
    """One download from many sources, with one task for each."""

    def __init__(
        self, caller: Caller, bad_sources: set[PeerId], report: Callable[[PeerId, str], None], subject: str
    ) -> None:
        """Prepare a download.

        Args:
            bad_sources: The sources that must not be asked. Those that send wrong digests or pieces are added to it.
            report: Called with each source that fails, and the reason.
            subject: The name of the data in those reports, such as "the state".
        """
        self._caller = caller
        self._bad_sources = bad_sources
        self._report = report
        self._subject = subject
        self._pieces: PieceScheduler | None = None
        """The scheduler, which exists once a source has shown the digests."""
        self._changed = Signal()
        self._active: set[PeerId] = set()
        """The sources that are supplying pieces now."""
        self._refused: set[PeerId] = set()
        """The sources whose refusal has been reported. That happens once, although a busy source is asked often."""
        self.received_bytes = 0
        """The bytes of all pieces that arrived, including second copies and wrong pieces."""
        self._beat_s = 0.0
        """The run's polling interval (`Run.beat_s`), if a subclass knows it, so that long downloads poll less often."""
        self.is_refused = False
        """Whether a source answered that it lacks the data, or stayed busy for `_BUSY_PATIENCE_S`."""
        self.is_queued = False
        """Whether any source was busy."""

    # --- what subclasses define ---------------------------------------------------------------------------------------

    @abstractmethod
    def _request(self, wanted: tuple[int, ...]) -> wire.Frame:
        """Return the request for these pieces. The first request on a stream asks for none."""

    @abstractmethod
    async def _receive_digests(self, stream: AuditedStream) -> wire.Missing | wire.Refusal | None:
        """Receive and check a source's digests, and create `_pieces` when the first correct ones arrive.

        Returns:
            None if the source can supply the data, and otherwise its answer.

        Raises:
            ProtocolError: The digests belong to other data.
        """

    @abstractmethod
    async def _receive(self, stream: AuditedStream) -> tuple[int, bytes] | wire.Waiting | wire.Missing:
        """Receive a piece with its index, a keep-alive, or `Missing` if the data is gone. Raises TimeoutError."""

    @abstractmethod
    def _is_valid(self, index: int, data: bytes) -> bool:
        """Return whether a piece matches its digest."""

    @abstractmethod
    async def _keep(self, index: int, data: bytes) -> None:
        """Store a valid piece. The same piece may arrive from two sources at once."""

    def _report_progress(self, *, is_due: bool) -> None:  # noqa: B027
        """Report the progress after a piece, without fail if `is_due`. By default, this does nothing."""

    def _distrust(self, source: PeerId) -> None:  # noqa: B027
        """Note a source that showed the right digests but sent wrong pieces. By default, this does nothing."""

    # --- fetching -----------------------------------------------------------------------------------------------------

    async def gather(self, sources: Sequence[PeerId]) -> bool:
        """Fetch the missing pieces from these sources, and return whether the download is complete."""
        await first_of(self._until_complete(), all_of(*(self._fetch_from(source) for source in sources)))
        return self._is_complete

    @property
    def _is_complete(self) -> bool:
        return self._pieces is not None and not self._pieces.left

    async def _until_complete(self) -> None:
        while not self._is_complete:
            await self._changed.wait()

    async def _fetch_from(self, source: PeerId) -> None:
        """Fetch from one source, reconnecting as needed, until all pieces are here or the source is abandoned."""
        until_s = monotonic_s() + _BUSY_PATIENCE_S
        lost_streams = 0
        while source not in self._bad_sources and lost_streams < _LOST_TRIES and monotonic_s() < until_s:
            bytes_before = self.received_bytes
            match await self._run_stream(source):
                case "busy":
                    self.is_queued = True
                    await asyncio.sleep(max(_BUSY_PAUSE_S, _BUSY_BEATS * self._beat_s))
                    if monotonic_s() >= until_s:
                        self.is_refused = True
                case "lost":
                    if self.received_bytes > bytes_before:
                        lost_streams = 0
                    lost_streams += 1
                    until_s = monotonic_s() + _BUSY_PATIENCE_S
                    await asyncio.sleep(_LOST_PAUSE_S)
                case "over":
                    return

    async def _run_stream(self, source: PeerId) -> Literal["busy", "lost", "over"]:
        """Open one stream to a source, fetch pieces over it, and return how it ended. "over" means: do not retry."""
        try:
            stream = await self._caller.open_bulk(source, self._request(()), ASK_LIMIT_S)
        except StreamLostError as error:
            self._report(source, str(error))
            return "lost"

        try:
            refusal = await self._receive_digests(stream)
            if refusal is not None:
                return self._handle_refusal(source, refusal)
            self._active.add(source)
            await self._receive_pieces(source, stream)
        except ProtocolError as error:
            self._bad_sources.add(source)
            if isinstance(error, BadPieceError):
                self._distrust(source)
            self._report(source, f"dropped as a source of {self._subject}: {error}")
        except TimeoutError:
            self._report(source, f"gave no piece of {self._subject} in time")
        except StreamLostError as error:
            self._report(source, str(error))
            return "lost"
        finally:
            stream.close()
            self._active.discard(source)
            if self._pieces is not None:
                self._pieces.leave(source)
                self._changed.fire()
        return "over"

    def _handle_refusal(self, source: PeerId, refusal: wire.Missing | wire.Refusal) -> Literal["busy", "over"]:
        if isinstance(refusal, wire.Missing):
            self.is_refused = True
            return "over"
        if source not in self._refused:
            self._report(source, f"gives no {self._subject.removeprefix('the ')}: {refusal.reason}")
        self._refused.add(source)
        return "busy" if refusal.code == BUSY else "over"

    async def _receive_pieces(self, source: PeerId, stream: AuditedStream) -> None:
        """Request, receive and check pieces until all are here, or the source no longer has the data.

        Raises:
            BadPieceError: The source sent a wrong piece, or one that it was not asked for.
            TimeoutError: The source sent nothing for too long.
        """
        assert self._pieces is not None
        while self._pieces.left:
            wanted = self._pieces.ask(source, monotonic_s())
            if wanted:
                await stream.send(self._request(wanted))
            if not self._pieces.owed_by(source):
                await self._changed.wait_within(max(_POLL_EVERY_S, self._beat_s))
                continue

            answer = await self._next_piece(stream)
            if isinstance(answer, wire.Missing):
                return
            index, data = answer
            arrived_s = monotonic_s()
            self.received_bytes += len(data)
            if index not in self._pieces.owed_by(source):
                raise BadPieceError(f"it sent piece {index}, which it was not asked for")
            if not self._is_valid(index, data):
                raise BadPieceError(f"it sent a piece {index} that is not what its digest says")

            # Store the piece before counting it, because counting the last one ends the download.
            if self._pieces.is_missing(index):
                await self._keep(index, data)
            self._pieces.note_arrival(source, index, arrived_s)
            self._report_progress(is_due=not self._pieces.left)
            if not self._pieces.left:
                self._changed.fire()

    async def _next_piece(self, stream: AuditedStream) -> tuple[int, bytes] | wire.Missing:
        """Receive the next piece, skipping keep-alives. Raises TimeoutError if there is nothing else for too long."""
        until_s = monotonic_s() + _TURN_LIMIT_S
        for _ in range(_MAX_WAITS):
            async with asyncio.timeout(max(0.0, until_s - monotonic_s())):
                answer = await self._receive(stream)
            if not isinstance(answer, wire.Waiting):
                return answer
        raise TimeoutError

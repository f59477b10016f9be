"""Downloads a state or a corpus's file in pieces, from many peers (sources) at once, checking each piece on arrival.

Every source has its own stream. It must first show the correct digests of all pieces, and is then kept busy with
requests for a few pieces ahead (`piece_scheduler.py`). A source that sends a wrong piece is dropped for good. One that
stalls or disappears leaves its pieces to the others, and one that is busy is asked again later.

Subclasses of `PieceDownload` define which data is fetched, and where it is stored.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from enum import Enum, auto

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.tasks import Signal, all_of, first_of
from swarm.net.transport import StreamLostError
from swarm.sync.download_slots import BUSY, KEEP_ALIVE_EVERY_S
from swarm.sync.piece_scheduler import PieceScheduler

ASK_LIMIT_S = 5.0
STALL_LIMIT_S = 30.0
"""How long a source may be silent. Sources that have nothing else to do take over its pieces sooner."""
_KEEP_ALIVE_LIMIT_S = 600.0
"""How long a source may send keep-alives for a piece that is waiting for its uplink (`upload.py`)."""
_MAX_KEEP_ALIVES = 2 * round(_KEEP_ALIVE_LIMIT_S / KEEP_ALIVE_EVERY_S)
"""The most keep-alives for one piece, because a flood of them would keep this peer busy."""
_BUSY_PAUSE_S = 5.0
"""A busy source is asked again after this time, or after `_BUSY_POLL_INTERVALS` polling intervals if that is longer."""
_BUSY_POLL_INTERVALS = 6
_BUSY_PATIENCE_S = 600.0
"""How long to keep asking a busy source."""
_LOST_PAUSE_S = 2.0
_MAX_LOST_STREAMS = 2
"""The number of streams in a row that a source may lose without having sent a piece."""
_POLL_EVERY_S = 1.0
"""How often an idle source is considered for taking over another source's late piece."""


class BadPieceError(ProtocolError):
    """A source sent a wrong piece, or one that it was not asked for. Being on another chain cannot explain that."""


class _StreamEnd(Enum):
    """How a stream to a source has ended."""

    BUSY = auto()
    """The source has no free slot, and is asked again later."""
    LOST = auto()
    """The connection has failed, and is tried again."""
    FINAL = auto()
    """The download is complete, or this source cannot help with it."""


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
        self._reported_refusals: set[PeerId] = set()
        """The sources whose refusal has been reported. That happens once, although a busy source is asked often."""
        self.received_bytes = 0
        """The bytes of all pieces that arrived, including second copies and wrong pieces."""
        self._poll_interval_s = 0.0
        """The run's `min_heartbeat_s`, if a subclass knows it, so that long downloads poll less often."""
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
        return self._pieces is not None and not self._pieces.missing_count

    async def _until_complete(self) -> None:
        while not self._is_complete:
            await self._changed.wait()

    async def _fetch_from(self, source: PeerId) -> None:
        """Fetch from one source, reconnecting as needed, until all pieces are here or the source is abandoned."""
        until_s = monotonic_s() + _BUSY_PATIENCE_S
        lost_streams = 0
        while source not in self._bad_sources and lost_streams < _MAX_LOST_STREAMS and monotonic_s() < until_s:
            bytes_before = self.received_bytes
            match await self._run_stream(source):
                case _StreamEnd.BUSY:
                    self.is_queued = True
                    await asyncio.sleep(max(_BUSY_PAUSE_S, _BUSY_POLL_INTERVALS * self._poll_interval_s))
                    if monotonic_s() >= until_s:
                        self.is_refused = True
                case _StreamEnd.LOST:
                    if self.received_bytes > bytes_before:
                        lost_streams = 0
                    lost_streams += 1
                    until_s = monotonic_s() + _BUSY_PATIENCE_S
                    await asyncio.sleep(_LOST_PAUSE_S)
                case _StreamEnd.FINAL:
                    return

    async def _run_stream(self, source: PeerId) -> _StreamEnd:
        """Open one stream to a source, fetch pieces over it, and return how it ended."""
        try:
            stream = await self._caller.open_bulk(source, self._request(()), ASK_LIMIT_S)
        except StreamLostError as error:
            self._report(source, str(error))
            return _StreamEnd.LOST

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
            return _StreamEnd.LOST
        finally:
            stream.close()
            self._active.discard(source)
            if self._pieces is not None:
                self._pieces.leave(source)
                self._changed.fire()
        return _StreamEnd.FINAL

    def _handle_refusal(self, source: PeerId, refusal: wire.Missing | wire.Refusal) -> _StreamEnd:
        if isinstance(refusal, wire.Missing):
            self.is_refused = True
            return _StreamEnd.FINAL
        if source not in self._reported_refusals:
            self._report(source, f"gives no {self._subject.removeprefix('the ')}: {refusal.reason}")
        self._reported_refusals.add(source)
        return _StreamEnd.BUSY if refusal.code == BUSY else _StreamEnd.FINAL

    async def _receive_pieces(self, source: PeerId, stream: AuditedStream) -> None:
        """Request, receive and check pieces until all are here, or the source no longer has the data.

        Raises:
            BadPieceError: The source sent a wrong piece, or one that it was not asked for.
            TimeoutError: The source sent nothing for too long.
        """
        assert self._pieces is not None
        while self._pieces.missing_count:
            wanted = self._pieces.ask(source, monotonic_s())
            if wanted:
                await stream.send(self._request(wanted))
            if not self._pieces.owed_by(source):
                await self._changed.wait_within(max(_POLL_EVERY_S, self._poll_interval_s))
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
            self._report_progress(is_due=not self._pieces.missing_count)
            if not self._pieces.missing_count:
                self._changed.fire()

    async def _next_piece(self, stream: AuditedStream) -> tuple[int, bytes] | wire.Missing:
        """Receive the next piece, skipping keep-alives. Raises TimeoutError if there is nothing else for too long."""
        until_s = monotonic_s() + _KEEP_ALIVE_LIMIT_S
        for _ in range(_MAX_KEEP_ALIVES):
            async with asyncio.timeout(max(0.0, until_s - monotonic_s())):
                answer = await self._receive(stream)
            if not isinstance(answer, wire.Waiting):
                return answer
        raise TimeoutError

"""Downloads a corpus from other peers (sources): first its list of files, and then single files from many at once.

The charter names the digest of the list (`contents.py`), and the list names the digest of each file, so no source has
to be trusted. `swarm.sync.sources` schedules the requests for a file's pieces.
"""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

import blake3

from swarm.corpora.contents import DIGEST_BYTES, MAX_CONTENTS_BYTES, PIECE_BYTES, digest_of, file_digest
from swarm.corpora.folder import CorpusFolder
from swarm.errors import DataError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.transport import StreamLostError
from swarm.sync.piece_scheduler import PieceScheduler
from swarm.sync.sources import STALL_LIMIT_S, PieceDownload

_CONTENTS_LIMIT_S = 120.0
"""This is enough for the largest list of files, 32 MiB, at 3 Mbit/s."""

Report = Callable[[PeerId, str], None]
"""Receives a source that failed, and the reason."""


async def fetch_contents(
    caller: Caller, sources: Sequence[PeerId], digest: str, path: Path, report: Report
) -> CorpusFolder | None:
    """Return a corpus's folder at `path`, fetching its list of files if necessary, or None if no source supplies that.

    Raises:
        StateError: The disk fails.
    """
    existing = await asyncio.to_thread(CorpusFolder.open, path, digest)
    if existing is not None:
        return existing

    request = wire.GetCorpus(digest)
    max_bytes = MAX_CONTENTS_BYTES + wire.MAX_CHUNK_OVERHEAD_BYTES
    for source in sources:
        try:
            answer = await caller.ask(source, request, wire.CorpusIs | wire.Missing, max_bytes, _CONTENTS_LIMIT_S)
            if isinstance(answer, wire.Missing):
                continue
            if digest_of(answer.contents) != digest:
                raise ProtocolError("it sent the contents of another corpus")
            return await asyncio.to_thread(CorpusFolder.begin, path, answer.contents)
        except (StreamLostError, ProtocolError, DataError) as error:
            report(source, f"gave no contents of a corpus: {error}")
    return None


class FileFetch(PieceDownload):
    """One download of one of a corpus's files into its folder. It resumes from the pieces of an earlier attempt.

    The base class talks to all sources at once (`gather`), and calls the private methods below for each of them. The
    first source that shows valid digests of the file's pieces starts the schedule of the missing ones (`_pieces`).
    """

    def __init__(
        self,
        caller: Caller,
        folder: CorpusFolder,
        number: int,
        bad_sources: set[PeerId],
        report: Report,
        subject: str = "a shard",
    ) -> None:
        """Prepare to fetch the file with index `number`. Sources that send wrong data are added to `bad_sources`."""
        super().__init__(caller, bad_sources, report, subject)
        self.progress: Callable[[int], None] = lambda _: None
        """Called after each piece with the number of the file's bytes that are here."""
        self._folder = folder
        self._number = number
        self._file = folder.files[number]
        self._digests = b""
        """The concatenated digests of the file's pieces, once a source has shown them."""
        self._beginning = asyncio.Lock()

    async def run(self, sources: Sequence[PeerId]) -> bool:
        """Fetch the file, and return whether it is now complete.

        Raises:
            StateError: The disk fails.
        """
        if not await self.gather(sources):
            return False
        await asyncio.to_thread(self._folder.finish, self._number)
        return True

    def _request(self, wanted: tuple[int, ...]) -> wire.Frame:
        return wire.GetCorpusPieces(self._folder.digest, self._number, wanted)

    async def _receive_digests(self, stream: AuditedStream) -> wire.Missing | wire.Refusal | None:
        limit_bytes = self._file.pieces * DIGEST_BYTES + wire.MAX_CHUNK_OVERHEAD_BYTES
        async with asyncio.timeout(STALL_LIMIT_S):
            answer = await stream.receive(wire.CorpusFileIs | wire.Missing | wire.Refusal, limit_bytes)
        if not isinstance(answer, wire.CorpusFileIs):
            return answer
        if file_digest(answer.digests) != self._file.digest:
            raise ProtocolError(f"its {self._file.name} is not the one of this corpus")

        async with self._beginning:
            if self._pieces is None:
                self._digests = answer.digests
                present = await asyncio.to_thread(self._find_valid_pieces)
                self._pieces = PieceScheduler(index for index in range(self._file.pieces) if index not in present)
                self._changed.fire()
        return None

    def _find_valid_pieces(self) -> set[int]:
        """Return the pieces that an earlier attempt has left on the disk and that match their digests."""
        return {
            index
            for index, data in enumerate(self._folder.unfinished_pieces(self._number))
            if self._is_valid(index, data)
        }

    def _report_progress(self, *, is_due: bool) -> None:
        assert self._pieces is not None, "a piece has come"
        self.progress(max(0, self._file.bytes - self._pieces.missing_count * PIECE_BYTES))

    async def _receive(self, stream: AuditedStream) -> tuple[int, bytes] | wire.Waiting:
        async with asyncio.timeout(STALL_LIMIT_S):
            answer = await stream.receive(wire.CorpusPiece | wire.Waiting, PIECE_BYTES + wire.MAX_CHUNK_OVERHEAD_BYTES)
        return (answer.index, answer.data) if isinstance(answer, wire.CorpusPiece) else answer

    def _is_valid(self, index: int, data: bytes) -> bool:
        start = index * DIGEST_BYTES
        return blake3.blake3(data).digest() == self._digests[start : start + DIGEST_BYTES]

    async def _keep(self, index: int, data: bytes) -> None:
        await asyncio.to_thread(self._folder.put, self._number, index, data)

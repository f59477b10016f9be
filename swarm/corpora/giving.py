"""Gives corpora to peers that take part: contents, and pieces of files that are whole here.

The gate permits each answer, so only corpora that the charter names leave. Rounds take precedence, as when a state is
given.
"""

import asyncio
import os
from collections.abc import Callable, Collection
from itertools import islice

from swarm.corpora.contents import DIGEST_BYTES, file_digest, piece_digests, pieces_of
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied, Permit
from swarm.sync.upload import BUSY, IDLE_LIMIT_S, DownloadSlots, Upload, note_requested

MAX_DOWNLOADERS = 8
"""Peers that get pieces at the same time."""
_REMEMBERED = 256
"""Files whose pieces' digests are cached: some 2 KiB for a shard, and 32 KiB for a gigabyte."""
_PIECES_AT_ONCE = 64
_READING_S = 20.0
"""A guest waits so long while a file is checked. Then it is told to come again, before it takes this peer for lost."""
_Stamp = tuple[int, int, int]
"""A file's inode, and the times of its last changes."""


class CorpusServer:
    """Serves all folders that were given to `offer`."""

    def __init__(self, gate: Gate, upload: Upload, say: Callable[[str], None]) -> None:
        self._gate = gate
        self._log = say
        self._slots = DownloadSlots(MAX_DOWNLOADERS, upload)
        self._folders: dict[str, CorpusFolder] = {}
        self._digests: dict[tuple[str, int, _Stamp], asyncio.Task[bytes | None]] = {}
        self._reading = asyncio.Lock()

    def offer(self, folder: CorpusFolder) -> None:
        """Serves the files that are whole in this folder, now or later."""
        self._folders[folder.digest] = folder

    def shard_bytes(self, corpus: str, shard: int) -> int:
        """The size of a shard's tokens; 0 if this peer knows no such shard."""
        shards = self._folders[corpus].contents.shards if corpus in self._folders else ()
        return shards[shard][0].bytes if shard < len(shards) else 0

    def read_shard(self, corpus: str, shard: int, start: int, count: int) -> bytes:
        """Some bytes of those tokens. Raises OSError."""
        folder = self._folders[corpus]
        with (folder.path / folder.contents.shards[shard][0].name).open("rb") as file:
            return os.pread(file.fileno(), count, start)

    def has(self, digest: str) -> bool:
        return digest in self._folders

    async def answer(
        self, stream: AuditedStream, request: wire.GetCorpus | wire.GetCorpusPieces, shared: Collection[str]
    ) -> None:
        """Answers one request, and those that follow on its stream.

        Args:
            shared: digests of the corpora that the charter in force names.
        """
        folder = self._folders.get(request.corpus)
        is_text = folder is not None and isinstance(request, wire.GetCorpusPieces) and request.file in folder.text
        permit = self._gate.check_corpus(corpus=request.corpus, shared=shared, recipient=stream.remote, is_text=is_text)
        if isinstance(permit, Denied):
            await stream.send(wire.Refusal(permit.code, permit.reason))
        elif folder is None:
            await stream.send(wire.Missing())
        elif isinstance(request, wire.GetCorpus):
            await stream.send(wire.CorpusIs(folder.encoded), permit)
        else:
            async with self._slots.take_slot(stream.remote) as has_slot:
                if has_slot:
                    await self._give(stream, request, folder, permit)
                else:
                    await stream.send(
                        wire.Refusal(BUSY, f"this peer gives shards to {MAX_DOWNLOADERS} others just now")
                    )

    async def _give(
        self, stream: AuditedStream, request: wire.GetCorpusPieces, folder: CorpusFolder, permit: Permit
    ) -> None:
        """Serves one guest until it closes its stream, breaks the rules or says nothing for too long."""
        number = request.file
        if not 0 <= number < len(folder.files):
            raise ProtocolError(f"a corpus has {len(folder.files)} files, there is no file {number}")
        try:
            async with asyncio.timeout(_READING_S):
                digests = await self._digests_of(folder, number)
        except TimeoutError:
            await stream.send(wire.Refusal(BUSY, "this peer checks its copy of the file just now"))
            return
        if digests is None:
            await stream.send(wire.Missing())
            return
        asked = set[int]()
        note_requested(request.wanted, asked, len(digests) // DIGEST_BYTES, of="a file")
        await stream.send(wire.CorpusFileIs(digests), permit)
        while True:
            for index in request.wanted:
                try:
                    data = await asyncio.to_thread(folder.read, number, index)
                except OSError:
                    return  # the supply has deleted this shard to make room
                await self._slots.turn(stream, len(data))
                await stream.send(wire.CorpusPiece(index, data), permit)
            async with asyncio.timeout(IDLE_LIMIT_S):
                request = await stream.receive(wire.GetCorpusPieces, wire.MAX_REQUEST_BYTES)
            if (request.corpus, request.file) != (folder.digest, number):
                raise ProtocolError("a request for another file than the stream's")
            note_requested(request.wanted, asked, len(digests) // DIGEST_BYTES, of="a file")

    async def _digests_of(self, folder: CorpusFolder, number: int) -> bytes | None:
        """The digests of a file's pieces; None if the file is not here or differs from the contents.

        A file is read once for all guests, and to its end if they leave: gigabytes may take longer than they wait.
        It is read again only after a change: it may be a link to a user's file.
        """
        try:
            found = (folder.path / folder.files[number].name).stat()
        except OSError:
            return None
        if found.st_size != folder.files[number].bytes:
            return None
        key = folder.digest, number, (found.st_ino, found.st_mtime_ns, found.st_ctime_ns)
        if key not in self._digests:
            if len(self._digests) >= _REMEMBERED:
                del self._digests[next(iter(self._digests))]
            self._digests[key] = asyncio.create_task(self._read(folder, number))
        return await asyncio.shield(self._digests[key])

    async def _read(self, folder: CorpusFolder, number: int) -> bytes | None:
        file = folder.files[number]
        path, parts = folder.path / file.name, list[bytes]()
        pieces = pieces_of(path)
        try:
            async with self._reading:
                # In parts, since a node that stops waits for its threads.
                while part := await asyncio.to_thread(piece_digests, islice(pieces, _PIECES_AT_ONCE)):
                    parts.append(part)
        except OSError as error:
            # The cause may pass without a change of the file.
            self._digests = {key: task for key, task in self._digests.items() if key[:2] != (folder.digest, number)}
            self._log(f"{path} cannot be read ({error.strerror}): nobody gets it from here")
            return None
        if file_digest(digests := b"".join(parts)) != file.digest:
            self._log(f"{path} was changed since it was packed or adopted: nobody gets it from here. Put it back")
            return None
        return digests

"""Serves corpora to the run's other peers: their lists of files, and pieces of the files that are complete here.

A corpus is a folder of tokenized text, identified by the digest of its list of files. Files are requested by their
index in that list, and sent in pieces of 1 MiB (`contents.py`).

Every answer needs a permit from the data policy's gate, so only corpora that the charter names can leave. Downloads
share the uplink with rounds, which have priority (`swarm.sync.upload`).
"""

import asyncio
from collections.abc import Callable, Collection
from itertools import islice

from swarm.corpora.contents import DIGEST_BYTES, file_digest, piece_digests, pieces_of
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.platform.files import read_at
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied, Permit
from swarm.sync.download_slots import BUSY, IDLE_LIMIT_S, DownloadSlots, PieceRequests
from swarm.sync.upload import Upload

MAX_DOWNLOADERS = 8
"""The number of peers that may download at the same time, unless the uplink is fast."""
_MAX_CACHED_FILES = 256
"""The number of files whose pieces' digests are cached. They take about 2 KiB for a shard, or 32 KiB per gigabyte."""
_PIECES_AT_ONCE = 64
"""The number of pieces that one call to a worker thread hashes."""
_HASHING_LIMIT_S = 20.0
"""How long a downloader waits while a file is hashed. It is then told to retry, before it takes this peer for lost."""
_FileVersion = tuple[int, int, int]
"""A file's inode, modification time and change time, which together reveal any change."""


class CorpusServer:
    """Answers requests for the folders that were passed to `offer`."""

    def __init__(self, gate: Gate, upload: Upload, notify: Callable[[str], None]) -> None:
        self._gate = gate
        self._log = notify
        self._slots = DownloadSlots(MAX_DOWNLOADERS, upload)
        self._folders: dict[str, CorpusFolder] = {}
        self._digests: dict[tuple[str, int, _FileVersion], asyncio.Task[bytes | None]] = {}
        """The tasks that compute the digests of a file's pieces, by corpus, file and version of that file."""
        self._hashing_lock = asyncio.Lock()

    def offer(self, folder: CorpusFolder) -> None:
        """Serve the files in this folder that are complete, now or later."""
        self._folders[folder.digest] = folder

    def shard_bytes(self, corpus: str, shard: int) -> int:
        """Return the size of a shard's file of tokens, or 0 if this peer knows no such shard."""
        shards = self._folders[corpus].contents.shards if corpus in self._folders else ()
        return shards[shard][0].bytes if shard < len(shards) else 0

    def read_shard(self, corpus: str, shard: int, start: int, count: int) -> bytes:
        """Read `count` bytes from a shard's file of tokens, at the offset `start`. Raises OSError."""
        folder = self._folders[corpus]
        with (folder.path / folder.contents.shards[shard][0].name).open("rb") as file:
            return read_at(file.fileno(), count, start)

    def has(self, digest: str) -> bool:
        """Return whether the corpus with this digest has been offered."""
        return digest in self._folders

    async def answer(
        self, stream: AuditedStream, request: wire.GetCorpus | wire.GetCorpusPieces, shared: Collection[str]
    ) -> None:
        """Answer one request, and any that follow on its stream.

        Args:
            shared: The digests of the corpora that the charter in force names.
        """
        folder = self._folders.get(request.corpus)
        is_text = folder is not None and isinstance(request, wire.GetCorpusPieces) and request.file in folder.text
        permit = self._gate.check_corpus(corpus=request.corpus, shared=shared, recipient=stream.remote, is_text=is_text)
        if isinstance(permit, Denied):
            await stream.send(wire.Refusal(permit.code, permit.reason))
            return
        if folder is None:
            await stream.send(wire.Missing())
            return
        if isinstance(request, wire.GetCorpus):
            await stream.send(wire.CorpusIs(folder.encoded), permit)
            return

        async with self._slots.take_slot(stream.remote) as has_slot:
            if has_slot:
                await self._send_file(stream, request, folder, permit)
            else:
                await stream.send(wire.Refusal(BUSY, f"this peer gives shards to {MAX_DOWNLOADERS} others just now"))

    async def _send_file(
        self, stream: AuditedStream, request: wire.GetCorpusPieces, folder: CorpusFolder, permit: Permit
    ) -> None:
        """Serve one file's pieces, until the downloader closes its stream, breaks the rules or is silent too long."""
        number = request.file
        if not 0 <= number < len(folder.files):
            raise ProtocolError(f"a corpus has {len(folder.files)} files, there is no file {number}")
        try:
            async with asyncio.timeout(_HASHING_LIMIT_S):
                digests = await self._digests_of(folder, number)
        except TimeoutError:
            await stream.send(wire.Refusal(BUSY, "this peer checks its copy of the file just now"))
            return
        if digests is None:
            await stream.send(wire.Missing())
            return

        requests = PieceRequests(len(digests) // DIGEST_BYTES, subject="a file")
        requests.check_and_add(request.wanted)
        await stream.send(wire.CorpusFileIs(digests), permit)
        while True:
            for index in request.wanted:
                try:
                    data = await asyncio.to_thread(folder.read, number, index)
                except OSError:
                    return  # This peer has deleted the shard to free space.
                await self._slots.wait_for_turn(stream, len(data))
                await stream.send(wire.CorpusPiece(index, data), permit)

            async with asyncio.timeout(IDLE_LIMIT_S):
                request = await stream.receive(wire.GetCorpusPieces, wire.MAX_REQUEST_BYTES)
            if request.corpus != folder.digest or request.file != number:  # The permit was for the first request.
                raise ProtocolError("a request for another file than the stream's")
            requests.check_and_add(request.wanted)

    async def _digests_of(self, folder: CorpusFolder, number: int) -> bytes | None:
        """Return the digests of a file's pieces, or None if the file is missing or does not match the corpus.

        A file is hashed once for all downloaders. The work continues if they leave, because gigabytes may take longer
        than they wait. It is repeated after any change, because the file may be a link to one of the user's own.
        """
        try:
            status = (folder.path / folder.files[number].name).stat()
        except OSError:
            return None
        if status.st_size != folder.files[number].bytes:
            return None

        version = (status.st_ino, status.st_mtime_ns, status.st_ctime_ns)
        key = (folder.digest, number, version)
        if key not in self._digests:
            if len(self._digests) >= _MAX_CACHED_FILES:
                del self._digests[next(iter(self._digests))]
            self._digests[key] = asyncio.create_task(self._hash_file(folder, number))
        return await asyncio.shield(self._digests[key])

    async def _hash_file(self, folder: CorpusFolder, number: int) -> bytes | None:
        file = folder.files[number]
        path = folder.path / file.name
        pieces = pieces_of(path)
        batches: list[bytes] = []
        try:
            async with self._hashing_lock:
                # Hash in batches, because a node that is stopping has to wait for its threads.
                while batch := await asyncio.to_thread(piece_digests, islice(pieces, _PIECES_AT_ONCE)):
                    batches.append(batch)
        except OSError as error:
            # Do not cache this failure, because its cause may pass without any change to the file.
            self._digests = {key: task for key, task in self._digests.items() if key[:2] != (folder.digest, number)}
            self._log(f"{path} cannot be read ({error.strerror}): nobody gets it from here")
            return None

        digests = b"".join(batches)
        if file_digest(digests) != file.digest:
            self._log(f"{path} was changed since it was packed or adopted: nobody gets it from here. Put it back")
            return None
        return digests

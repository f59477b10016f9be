"""Keeps the checked results of one attempt at one peer, and tells waiting lanes of them."""

import asyncio
from collections.abc import Callable

from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError, StateError
from swarm.net.wire import ChunkResult
from swarm.vector.bounds import Buffer
from swarm.vector.chunk_store import ChunkStore


class Gathered:
    """At most one result per chunk; the first one stays.

    A transport or a thread may read a result's bytes after the attempt has ended. They keep their slot until then.
    """

    def __init__(self, run: Run, roster: Roster, store: ChunkStore, on_result: Callable[[int], None]) -> None:
        """`on_result` is called with each chunk that gets its result."""
        self._run = run
        self._roster = roster
        self._store = store
        self._on_result = on_result
        self._results: dict[int, ChunkResult] = {}
        self._digests: dict[int, bytes] = {}
        self._askers: dict[int, list[asyncio.Queue[int]]] = {}

    def __contains__(self, chunk: int) -> bool:
        return chunk in self._results

    def __getitem__(self, chunk: int) -> ChunkResult:
        return self._results[chunk]

    @property
    def are_complete(self) -> bool:
        return len(self._results) == self._run.grid.chunks

    def digest(self, chunk: int) -> bytes | None:
        """The digest of a chunk's result; None if there is no result yet."""
        return self._digests.get(chunk)

    def adopt(self, result: ChunkResult) -> None:
        """Takes a result from another peer. Raises ProtocolError if it is not well-formed for this roster."""
        length = self._run.grid.length(result.chunk)
        self._run.check_result(result.data, length)
        self._roster.contributors(result.contributors)
        if result.chunk not in self._results:
            self.put(result)

    def put(self, result: ChunkResult) -> bytes:
        """Takes a checked result and returns its digest."""
        chunk = result.chunk
        assert chunk not in self._results, chunk
        digest = result_digest(result.contributors, result.data)
        data = self._copy(chunk, result.data)
        self._results[chunk], self._digests[chunk] = ChunkResult(chunk, result.contributors, data, result.made), digest
        for asker in self._askers.pop(chunk, ()):
            asker.put_nowait(chunk)
        self._on_result(chunk)
        return digest

    def tell(self, chunk: int, asker: "asyncio.Queue[int]") -> None:
        """Puts the chunk into the queue once its result is there."""
        if chunk in self._results:
            asker.put_nowait(chunk)
        else:
            self._askers.setdefault(chunk, []).append(asker)

    def release(self) -> None:
        """Forgets all results, so that the next attempt can use their slots."""
        self._results.clear()

    def _copy(self, chunk: int, data: Buffer) -> memoryview:
        try:
            return self._store.copy(data)
        except StateError:  # other peers need the result. This one learns of its full disk when it saves them
            return memoryview(bytes(data))


def check_asked(result: ChunkResult, allowed: set[int]) -> None:
    """Raises ProtocolError for a result that this peer did not ask for."""
    if result.chunk not in allowed:
        raise ProtocolError(f"a result for chunk {result.chunk} that was not asked for")

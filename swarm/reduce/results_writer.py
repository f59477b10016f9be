"""Writes an all-reduce's results to the disk while they arrive, so that a vote need not wait for the disk afterwards.

Owners take turns in the order of the chunks, so results arrive roughly in the order in which their file holds them.
"""

import asyncio

from swarm.errors import StateError
from swarm.reduce.attempt import ChunkResults
from swarm.storage.staged_file import BUFFER_BYTES
from swarm.storage.staged_results import StagedResults
from swarm.vector.grid import Buffer


class ResultsWriter:
    """Stages the results of one attempt in the background, until `close`."""

    def __init__(self, staged: StagedResults, results: ChunkResults, chunks: int) -> None:
        self._staged = staged
        self._results = results
        self._chunks = chunks
        self._is_used = False
        """Whether a value has got the file, or the writer is closed."""
        self._writing = asyncio.create_task(self._write())

    async def save_as(self, digest: bytes, chunk_digests: tuple[bytes, ...]) -> bool:
        """Save the results for the value with this digest. Return False if the caller has to write them instead.

        That is so if the value names other results, if another value has got the file, or if the disk has refused a
        write. A disk that still refuses then fails the caller's write too.

        Raises:
            StateError: The disk refuses to save the written results.
        """
        if self._is_used or chunk_digests != self._results.digests():
            return False
        await asyncio.wait([self._writing])
        # The writer may have been closed meanwhile, and a vote may rely only on what has really been written.
        if self._is_used or chunk_digests != self._writing.result():
            return False
        self._is_used = True
        await self._staged.save_as(digest)
        return True

    def close(self) -> None:
        """Stop writing, and drop the results unless they have been saved."""
        self._is_used = True
        self._writing.cancel()
        self._staged.close()

    async def _write(self) -> tuple[bytes | None, ...] | None:
        """Write all results in the order of their chunks. Return their digests, or None if the disk refuses."""
        digests: list[bytes | None] = []
        ready: asyncio.Queue[int] = asyncio.Queue()
        batch: list[Buffer] = []
        batch_bytes = 0
        for chunk in range(self._chunks):
            self._results.notify_when_ready(chunk, ready)
            await ready.get()
            digests.append(self._results.digest(chunk))
            batch.append(self._results[chunk].data)
            batch_bytes += len(batch[-1])

            is_last = chunk == self._chunks - 1
            if batch_bytes < BUFFER_BYTES and not is_last:
                continue
            try:
                await self._staged.append(batch, is_last=is_last)
            except StateError:
                self._staged.close()  # other writes need the space
                return None
            batch = []
            batch_bytes = 0
        return tuple(digests)

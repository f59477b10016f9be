"""Saves a round's results in two steps, so that the slow one can overlap with the all-reduce.

Results are stored under the digest of the value that names them, which is known only after the outer step. Until then
they are *staged*: written, but neither loaded by anybody nor kept after a crash.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from swarm.errors import disk_errors
from swarm.storage.staged_file import StagedFile
from swarm.vector.grid import Buffer


class StagedResults(Protocol):
    """The staged results of one all-reduce. Errors of the disk raise StateError."""

    async def append(self, results: Sequence[Buffer], *, is_last: bool) -> None:
        """Write the results of the next chunks."""
        ...

    async def save_as(self, digest: bytes) -> None:
        """Complete what `Store.save_results` does for the value with this digest, after the last `append`."""
        ...

    def close(self) -> None:
        """Drop the results unless they have been saved. This may be called while another call is cancelled."""
        ...


class ResultsInFile:
    """`StagedResults` in a temporary file.

    Args:
        path_of: Returns the file for a value's digest.
        on_saved: Is called in a thread once that file is durable.
    """

    def __init__(self, path_of: Callable[[bytes], Path], on_saved: Callable[[], None]) -> None:
        self._path_of = path_of
        self._on_saved = on_saved
        self._unnamed_path = path_of(b"")
        self._file = StagedFile(self._unnamed_path)

    async def append(self, results: Sequence[Buffer], *, is_last: bool) -> None:
        def write() -> None:
            with disk_errors(self._unnamed_path.parent, "write to"):
                self._file.write(results)
                if is_last:
                    self._file.sync()

        await asyncio.to_thread(write)

    async def save_as(self, digest: bytes) -> None:
        path = self._path_of(digest)

        def rename() -> None:
            with disk_errors(path, "write"):
                self._file.move_to(path)
            self._on_saved()

        await asyncio.to_thread(rename)

    def close(self) -> None:
        def remove() -> None:
            with suppress(OSError):  # the next start removes what is left
                self._file.close()

        # A slow disk may still be busy with the last write, which the event loop must not wait for.
        try:
            asyncio.get_running_loop().run_in_executor(None, remove)
        except RuntimeError:  # the loop has ended
            remove()


class ResultsInMemory:
    """`StagedResults` for a store without files, which gets all of them at once from `save`."""

    def __init__(self, save: Callable[[bytes, Sequence[Buffer]], Awaitable[None]]) -> None:
        self._save = save
        self._results: list[Buffer] = []

    async def append(self, results: Sequence[Buffer], *, is_last: bool) -> None:
        self._results += results

    async def save_as(self, digest: bytes) -> None:
        await self._save(digest, self._results)

    def close(self) -> None:
        self._results = []

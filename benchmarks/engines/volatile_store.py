"""A store in memory for one peer of a bench. It keeps every record, and the results of one round.

Vectors and results are kept by reference. So the figures hold no `fsync`, and memory grows by one record per round.
"""

from collections.abc import Iterable, Sequence
from itertools import accumulate

from swarm.storage.chunk_stores import ChunkStores
from swarm.vector.bounds import Buffer
from swarm.vector.grid import Readable
from swarm.vector.stored import StoredVector


class VolatileStore:
    """`swarm.storage.store.Store` of one peer of one bench."""

    keeps_residual = False
    kept_snapshots = 1
    keeps_zero = False
    kept_rounds = 1

    def __init__(self) -> None:
        self.chunks = ChunkStores()
        self._acceptor: bytes | None = None
        self._records: dict[int, bytes] = {}
        self._results: tuple[int, bytes, dict[int, Buffer]] = (0, b"", {})
        self._snapshot: tuple[int, tuple[Readable, ...]] | None = None

    def load_acceptor(self) -> bytes | None:
        return self._acceptor

    async def save_acceptor(self, data: bytes) -> None:
        self._acceptor = data

    def load_restarts(self) -> bytes | None:
        return None

    async def save_restarts(self, data: bytes) -> None:
        raise AssertionError("no bench restarts its run")

    def load_documents(self) -> Sequence[bytes]:
        return ()

    async def save_document(self, name: str, data: bytes) -> None:
        raise AssertionError("no bench changes its rules")

    def load_record(self, round_number: int) -> bytes | None:
        return self._records.get(round_number)

    async def save_record(self, round_number: int, data: bytes) -> None:
        self._records[round_number] = data

    async def save_records(self, first: int, records: Sequence[bytes]) -> None:
        for number, data in enumerate(records, first):
            await self.save_record(number, data)

    async def save_results(self, round_number: int, digest: bytes, results: Sequence[Buffer]) -> None:
        offsets = accumulate((len(data) for data in results), initial=0)
        self._results = (round_number, digest, dict(zip(offsets, results, strict=False)))

    def load_result(self, round_number: int, digest: bytes, offset: int, length: int) -> bytes | None:
        kept_round, kept_digest, data = self._results
        return bytes(data[offset]) if (kept_round, kept_digest) == (round_number, digest) else None

    def map_results(self, round_number: int, digest: bytes) -> Buffer | None:
        kept_round, kept_digest, data = self._results
        return b"".join(data.values()) if (kept_round, kept_digest) == (round_number, digest) else None

    def forget_results(self) -> None:
        """Drops the results of the round before. On a disk they would take no memory."""
        self._results = (0, b"", {})

    async def save_snapshot(self, round_number: int, vectors: Sequence[Readable]) -> None:
        pinned = (vector_N.pin() if isinstance(vector_N, StoredVector) else vector_N for vector_N in vectors)
        self._snapshot = (round_number, tuple(pinned))

    def snapshots(self) -> Sequence[int]:
        return [] if self._snapshot is None else [self._snapshot[0]]

    def load_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        if self._snapshot is None or self._snapshot[0] != round_number:
            return None
        return self._snapshot[1]

    async def fetch_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        return self.load_snapshot(round_number)

    async def save_residual(self, parts: Iterable[Buffer]) -> None:
        raise AssertionError("a residual is not kept")

    def load_residual(self, offset: int, length: int) -> bytes | None:
        return None

    def drop_residual(self) -> None:
        pass

    async def save_spent(self, round_number: int) -> None:
        """A bench ends with its process: nothing is sent after it."""

    def load_spent(self) -> int:
        return 0

    def set_aside_snapshot(self, round_number: int) -> None:
        self._snapshot = None

    async def remove_snapshot(self, round_number: int) -> None:
        self._snapshot = None

    def remove_aside(self) -> None:
        """It keeps none."""

    def written_at(self, round_number: int) -> Sequence[float]:
        return ()

    def set_aside_record(self, round_number: int) -> None:
        self._records.pop(round_number, None)

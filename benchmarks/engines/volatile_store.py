"""An in-memory store for one peer of a benchmark. It keeps every record, but the results of only one round.

A round's *results* are the encoded means of its chunks. They and the vectors are kept by reference, so timings include
no `fsync`, and memory grows by only one commit record a round.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

from swarm.storage.memory_store import MemoryStore
from swarm.vector.grid import Buffer, Readable
from swarm.vector.stored import StoredVector


@dataclass(frozen=True)
class _RoundResults:
    round_number: int
    digest: bytes
    by_offset: dict[int, Buffer]
    """Each chunk's result, by the byte offset that it would have in a file."""


class VolatileStore(MemoryStore):
    """A `MemoryStore` that copies nothing."""

    keeps_residual = False

    def __init__(self) -> None:
        super().__init__()
        self.kept_rounds = 1
        self.kept_snapshots = 1
        self._latest: _RoundResults | None = None

    async def save_results(self, round_number: int, digest: bytes, results: Sequence[Buffer]) -> None:
        offsets = accumulate((len(data) for data in results), initial=0)
        self._latest = _RoundResults(round_number, digest, dict(zip(offsets, results, strict=False)))

    def load_result(self, round_number: int, digest: bytes, offset: int, length: int) -> bytes | None:
        results = self._find_results(round_number, digest)
        return None if results is None else bytes(results[offset])

    def map_results(self, round_number: int, digest: bytes) -> Buffer | None:
        results = self._find_results(round_number, digest)
        return None if results is None else b"".join(results.values())

    def _find_results(self, round_number: int, digest: bytes) -> dict[int, Buffer] | None:
        latest = self._latest
        if latest is None or latest.round_number != round_number or latest.digest != digest:
            return None
        return latest.by_offset

    def forget_results(self) -> None:
        """Drop the previous round's results, which a real peer would keep on disk and not in memory."""
        self._latest = None

    async def save_snapshot(self, round_number: int, vectors: Sequence[Readable]) -> None:
        pinned = (vector_N.pin() if isinstance(vector_N, StoredVector) else vector_N for vector_N in vectors)
        self._snapshots = {round_number: tuple(pinned)}

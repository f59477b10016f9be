"""A simulated machine's disk: reads and writes take the time of their real size, and written bytes are counted."""

import asyncio
from collections.abc import Callable, Iterable, Sequence

import numpy as np

from benchmarks.home.scale import Scale, pass_s
from swarm.state.store import MemoryStore
from swarm.vector.bounds import Buffer

_SYNC_S = 0.01


class Disk(MemoryStore):
    """Outlives the machine's processes. A write that is cancelled leaves nothing."""

    def __init__(self, scale: Scale, known: dict[bytes, bytes], on_record: Callable[[int], None]) -> None:
        """`known` holds the records of all disks. `on_record` gets the round of each record that is new there."""
        super().__init__()
        self._scale = scale
        self._known = known
        self._on_record = on_record
        self.written_bytes = 0.0
        self.record_bytes = 0.0

    async def save_acceptor(self, data: bytes) -> None:
        await self._write(len(data))
        await super().save_acceptor(data)

    async def save_record(self, round_number: int, data: bytes) -> None:
        await self._write(len(data) + self._scale.value_bytes)
        is_new = data not in self._known
        await super().save_record(round_number, self._known.setdefault(data, data))
        self.record_bytes += len(data) + self._scale.value_bytes
        if is_new:
            self._on_record(round_number)

    async def save_results(self, round_number: int, digest: bytes, results: Sequence[Buffer]) -> None:
        await self._write(sum(map(len, results)) * self._scale.times)
        await super().save_results(round_number, digest, results)

    async def save_snapshot(self, round_number: int, vectors: Sequence[np.ndarray]) -> None:
        await self._write(sum(vector.nbytes for vector in vectors) * self._scale.times)
        await super().save_snapshot(round_number, vectors)

    async def fetch_snapshot(self, round_number: int) -> tuple[np.ndarray, ...] | None:
        vectors = await super().fetch_snapshot(round_number)
        await asyncio.sleep(pass_s(sum(vector.nbytes for vector in vectors or ()) * self._scale.times))
        return vectors

    async def save_residual(self, parts: Iterable[Buffer]) -> None:
        data = b"".join(parts)
        await self._write(len(data) * self._scale.times)
        await super().save_residual([data])

    async def _write(self, size_bytes: float) -> None:
        await asyncio.sleep(_SYNC_S + pass_s(size_bytes))
        self.written_bytes += size_bytes

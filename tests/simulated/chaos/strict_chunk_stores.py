"""Chunk stores that expose lifetime bugs: garbage collection frees no slots, and freed slots are filled with NaN."""

import tempfile
from array import array
from pathlib import Path

from swarm.storage.chunk_stores import ChunkStores, Kind
from swarm.storage.placement import IN_MEMORY, Placement
from swarm.vector.chunk_store import ChunkStore

_SPOILED_BYTES = 4096
"""Of each freed slot. Filling large slots would count as a pause of the peer."""


class StrictStore(ChunkStore):
    forgotten = 0
    """Versions that ended without `release`. Their slots stay in use."""

    def forget(self, table: "array[int]") -> None:
        self.forgotten += 1

    def _drop_references(self, table: "array[int]") -> None:
        """A view that outlives its pin then spoils a digest."""
        before = len(self._spare)
        super()._drop_references(table)
        for slot in self._spare[before:]:
            room = self.slots.write_buffer(slot, min(_SPOILED_BYTES, self.slots.slot_bytes))
            room.fill(0xFF)
            self.slots.flush(slot, room)


class StrictStores(ChunkStores):
    """Strict with the vectors of the state."""

    def __init__(self, placement: Placement = IN_MEMORY) -> None:
        super().__init__(placement, Path(tempfile.gettempdir()))
        self.of_state: list[StrictStore] = []

    def of(self, kind: Kind, size_bytes: int) -> ChunkStore:
        if kind in ("base", "outer") and (kind, size_bytes) not in self._stores:
            self.of_state.append(StrictStore(size_bytes, self.backing(kind)))
            self._stores[kind, size_bytes] = self.of_state[-1]
        return super().of(kind, size_bytes)

    @property
    def used_slots(self) -> int:
        return sum(store.used_slots for store in self.of_state)

"""Chunk stores that expose lifetime bugs in the code that uses them.

A chunk store keeps versions of a vector in *slots* of one chunk each, and reuses a slot once every version that needs
it is released. Here, the garbage collector frees no slots, so a forgotten release shows. Freed slots are filled with
NaN, so a read after a release spoils a digest.
"""

import tempfile
from array import array
from pathlib import Path

from swarm.storage.chunk_stores import ChunkStores, Kind
from swarm.storage.placement import IN_MEMORY, Placement
from swarm.vector.chunk_store import ChunkStore

_SPOILED_BYTES = 4096
"""How much of each freed slot is overwritten. Filling large slots would look like a stall of the peer."""


class StrictStore(ChunkStore):
    forgotten = 0
    """How many versions were garbage collected without `release`. Their slots stay in use."""

    def forget(self, table: array[int]) -> None:
        self.forgotten += 1

    def _drop_references(self, table: array[int]) -> None:
        already_spare = len(self._spare)
        super()._drop_references(table)
        for slot in self._spare[already_spare:]:
            buffer = self.slots.write_buffer(slot, min(_SPOILED_BYTES, self.slots.slot_bytes))
            buffer.fill(0xFF)  # as floats, these bytes are NaN
            self.slots.flush(slot, buffer)


class StrictStores(ChunkStores):
    """A peer's chunk stores, of which those for the base and the outer optimizer's vectors are strict."""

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

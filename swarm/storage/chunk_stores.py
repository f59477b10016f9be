"""Creates the chunk stores of one peer, each in memory or in a nameless file in its state folder.

A chunk store (`swarm.vector.chunk_store`) keeps each chunk in a *slot*, and all its slots have the same size. So a peer
needs one store for each kind of vector. The peer's `Placement` decides which of them are files.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Literal

from swarm.storage.placement import IN_MEMORY, Placement
from swarm.vector.chunk_store import Backing, ChunkStore
from swarm.vector.grid import Buffer, DType, Fragments, Grid, Readable, dtype_of
from swarm.vector.stored import StoredVector, pin_all, slot_bytes
from swarm.vector.threads import in_thread

Kind = Literal["base", "outer", "results", "residual", "inputs", "spilled inputs"]
_SLOTS_PER_TRIM = 4


class ChunkStores:
    """A peer's chunk stores, which are created on first use. That raises StateError if the folder cannot hold a file.

    Args:
        placement: Which kinds of vector are kept in files. By default, none.
        folder: The folder for those files.
        bases: An existing store for the Shared Base, if a trainer has to read it too.
        spare_bytes: Memory that may hold more of an owner's inputs, which would otherwise go to a file.
    """

    def __init__(
        self,
        placement: Placement = IN_MEMORY,
        folder: Path | None = None,
        bases: ChunkStore | None = None,
        spare_bytes: int = 0,
    ) -> None:
        assert folder is not None or "files" not in (placement.state, placement.residual), placement
        self.placement = placement
        self._folder = folder
        self._spare_bytes = spare_bytes
        self._stores: dict[tuple[Kind, int], ChunkStore] = {}
        if bases is not None:
            self._stores["base", bases.slots.slot_bytes] = bases

    def of(self, kind: Kind, size_bytes: int) -> ChunkStore:
        """Return the store for chunks of this kind and size, which is the same one in every call."""
        if (kind, size_bytes) not in self._stores:
            self._stores.setdefault((kind, size_bytes), ChunkStore(size_bytes, self.backing(kind)))
        return self._stores[kind, size_bytes]

    def of_vector(self, grid: Grid, number: int, dtype: DType) -> ChunkStore:
        """Return the store for one vector of a state, where number 0 is the base."""
        kind = "base" if number == 0 else "outer"
        return self.of(kind, slot_bytes(grid, dtype))

    async def copy_state(self, grid: Grid, vectors: Sequence[Readable]) -> tuple[StoredVector, ...]:
        """Copy the vectors of a state into their stores, or pin those already there. The caller releases them."""
        # The stack releases the copies if a later one fails. On success, the new pins keep their slots.
        with ExitStack() as stack:
            copies: list[StoredVector] = []
            for number, vector_N in enumerate(vectors):
                store = self.of_vector(grid, number, dtype_of(vector_N))
                copy_N = await StoredVector.copy_async(grid, vector_N, store)
                copies.append(stack.enter_context(copy_N))
            return pin_all(copies)

    def copy_input(self, data: Buffer, size_bytes: int, memory_bytes: int) -> memoryview:
        """Copy an input of a mean into a slot of `size_bytes`: in memory while there is room, and then in a file.

        `memory_bytes` is the room that a state in memory comes with (`input_space.py`).

        Raises:
            StateError: The disk refuses.
        """
        room_bytes = self._spare_bytes
        if self.placement.state == "memory":
            room_bytes += memory_bytes
        in_memory = self.of("inputs", size_bytes)
        if in_memory.used_slots * size_bytes < room_bytes:
            return in_memory.copy(data)
        return self.of("spilled inputs", size_bytes).copy(data)

    async def trim_inputs(self) -> None:
        """Return the memory and the disk space of all inputs that are no longer kept to the system."""
        for (kind, _), store in list(self._stores.items()):
            if kind in ("inputs", "spilled inputs"):
                # Only `trim` itself notices the slots whose last view has just gone.
                has_more = store.trim(0, at_most=0)
                while has_more:
                    has_more = await in_thread(store.trim, 0, _SLOTS_PER_TRIM)

    async def trim(self, fragments: Fragments, outer_vectors: int) -> None:
        """Return the spare slots of the state and the results to the system, except for what the next round needs.

        A catch-up, a repair, a download or a slow checkpoint leaves more spare slots than that.
        """
        vectors_per_round = {"base": 1, "outer": outer_vectors, "results": 1}
        for (kind, _), store in list(self._stores.items()):
            if kind not in vectors_per_round:
                continue
            needed_slots = vectors_per_round[kind] * len(fragments.chunks(0))
            while store.spare_slots > needed_slots:
                await in_thread(store.trim, needed_slots, _SLOTS_PER_TRIM)
        # The last attempt's inputs are still kept, so this frees only what an earlier one has needed beyond them.
        await self.trim_inputs()

    def backing(self, kind: Kind) -> Backing:
        """Return where the slots of a kind are kept. Results are kept in the same medium as the state."""
        if kind == "inputs":
            return Backing()
        if kind == "spilled inputs":
            return Backing(folder=self._folder)
        medium = self.placement.residual if kind == "residual" else self.placement.state
        return Backing(folder=self._folder if medium == "files" else None)

    @property
    def all(self) -> tuple[ChunkStore, ...]:
        """The stores that have been created so far."""
        return tuple(self._stores.values())

"""The chunk stores of one peer, each in memory or in a nameless file of its state folder."""

from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Literal

from swarm.storage.placement import IN_MEMORY, Placement
from swarm.vector.chunk_store import Backing, ChunkStore
from swarm.vector.grid import DType, Fragments, Grid, Readable, dtype_of
from swarm.vector.stored import StoredVector, pin_all, slot_bytes
from swarm.vector.threads import in_thread

Kind = Literal["base", "outer", "results", "residual"]
_TRIMMED_AT_ONCE = 4


class ChunkStores:
    """One store for each kind of vector. By default all lie in this process's own memory."""

    def __init__(
        self, placement: Placement = IN_MEMORY, folder: Path | None = None, bases: ChunkStore | None = None
    ) -> None:
        """`bases` is the store that a trainer reads too, if there is a trainer."""
        assert folder is not None or "files" not in (placement.state, placement.residual), placement
        self.placement, self._folder = placement, folder
        self._stores: dict[tuple[Kind, int], ChunkStore] = {}
        if bases is not None:
            self._stores["base", bases.slots.slot_bytes] = bases

    def of(self, kind: Kind, size_bytes: int) -> ChunkStore:
        """The store for such chunks; the same one in every call. Raises StateError."""
        if (kind, size_bytes) not in self._stores:
            self._stores.setdefault((kind, size_bytes), ChunkStore(size_bytes, self.backing(kind)))
        return self._stores[kind, size_bytes]

    def of_vector(self, grid: Grid, number: int, dtype: DType) -> ChunkStore:
        """The store for a vector of a state; vector 0 is the base. Raises StateError."""
        return self.of("outer" if number else "base", slot_bytes(grid, dtype))

    async def copy_state(self, grid: Grid, vectors: Sequence[Readable]) -> tuple[StoredVector, ...]:
        """Copies the vectors of a state into their stores, or pins those that lie there. Raises StateError."""
        with ExitStack() as taken:
            stored: list[StoredVector] = []
            for number, vector_N in enumerate(vectors):
                store = self.of_vector(grid, number, dtype_of(vector_N))
                stored.append(taken.enter_context(await StoredVector.copy_async(grid, vector_N, store)))
            return pin_all(stored)

    async def trim(self, fragments: Fragments, outer_vectors: int) -> None:
        """Returns spare slots of the state and of results to the system, but for those that the next round takes.

        A catch-up, a repair, a download or a slow checkpoint leaves more than that.
        """
        taken = {"base": 1, "outer": outer_vectors, "results": 1}
        for store, vectors in [(store, taken[kind]) for (kind, _), store in self._stores.items() if kind in taken]:
            kept = vectors * len(fragments.chunks(0))
            while store.spare_slots > kept:
                await in_thread(store.trim, kept, _TRIMMED_AT_ONCE)

    def backing(self, kind: Kind) -> Backing:
        """The place of a kind's slots. Results lie where the state does."""
        medium = self.placement.residual if kind == "residual" else self.placement.state
        return Backing(folder=self._folder if medium == "files" else None)

    @property
    def all(self) -> tuple[ChunkStore, ...]:
        return tuple(self._stores.values())

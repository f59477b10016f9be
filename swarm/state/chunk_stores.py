"""The chunk stores of one peer, each in memory or in a nameless file of its state folder."""

from pathlib import Path
from typing import Literal

from swarm.state.placement import IN_MEMORY, Placement
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.slots import Backing

Kind = Literal["base", "outer", "residual"]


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

    def of(self, kind: Kind, slot_bytes: int) -> ChunkStore:
        """The store for such chunks; the same one in every call. Raises StateError."""
        if (kind, slot_bytes) not in self._stores:
            self._stores.setdefault((kind, slot_bytes), ChunkStore(slot_bytes, self.backing(kind)))
        return self._stores[kind, slot_bytes]

    def backing(self, kind: Kind | Literal["results"]) -> Backing:
        """The place for new slots. An attempt's results lie where the state does."""
        medium = self.placement.residual if kind == "residual" else self.placement.state
        return Backing(folder=self._folder if medium == "files" else None)

    @property
    def all(self) -> tuple[ChunkStore, ...]:
        return tuple(self._stores.values())

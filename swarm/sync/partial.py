"""Stores the pieces of an unfinished download of a state, so that it survives both new rounds and restarts.

A state consists of the Shared Base and the outer optimizer's vectors, and a *piece* is one chunk of one vector. Pieces
are kept in the peer's chunk stores, and also in a file:

    STATE/download/000000007-<state digest>     a snapshot's header, then its vectors, with holes for zeros

Once the download is complete, the vectors become the head's without a copy, and the file becomes its snapshot. A
newcomer therefore writes the state only once, or twice if its chunk stores are files too.

A peer that defers its writes (`swarm.storage.deferred_writes`) writes a large download only if it is stopped before it
has caught up.

Only one download is kept at a time. When further rounds commit, its pieces take the same outer steps, and its file is
renamed. A resumed download checks every piece against its Merkle leaf, and fetches damaged ones again. If the file
cannot be written, the download continues without it, and tells the user so.
"""

import asyncio
from collections.abc import Callable, Generator, Mapping, Sequence, Set
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.storage import write_budget
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.deferred_writes import DeferredWrites
from swarm.storage.store import DiskStore, Store, open_snapshot
from swarm.sync.download_file import DownloadFile, Target
from swarm.vector.digest import Buffer, chunk_bytes, merkle_root_async, state_leaves_async
from swarm.vector.grid import StateVector
from swarm.vector.stored import StoredVector, is_zeros, pin_all, release_all

MAX_BAD_SOURCES = 1000
"""The most bad sources that are remembered. An attacker with more identities is asked once for each."""


@dataclass
class PartialState:
    """A state of which only some pieces have arrived. A piece's index is `vector * chunks + chunk`."""

    target: Target
    vectors: tuple[StoredVector, ...]
    """The state's vectors, whose values are arbitrary wherever a piece is missing."""
    verified: set[int] = field(default_factory=set[int])
    """The pieces that have been verified."""
    unchecked: set[int] = field(default_factory=set[int])
    """The pieces that were read from the file or computed here, and have yet to be checked against their leaves."""
    is_deferred: bool = False
    """Whether the pieces are kept only in the chunk stores."""


class DownloadStore:
    """Keeps a download between the attempts of one process, and in a file between processes.

    It also remembers the sources that sent wrong pieces, until the process ends. Its methods raise StateError if a
    chunk store cannot be written.
    """

    def __init__(
        self,
        run: Run,
        folder: Path | None,
        notify: Callable[[str], None],
        chunks: ChunkStores | None = None,
        deferred: DeferredWrites | None = None,
    ) -> None:
        """Create a store whose file is in `folder`. If that is None, the download does not outlive the process.

        `notify` reports a message to the user, and `chunks` provides the space for the vectors. `deferred` tells
        whether the peer defers its writes.
        """
        self._run = run
        self._file = None if folder is None else DownloadFile(folder, run.grid, run.outer_optimizer.dtypes)
        self._chunks = chunks or ChunkStores()
        self._deferred = deferred or DeferredWrites()
        self._log = notify
        self._current: PartialState | None = None
        self._bad_sources: dict[PeerId, None] = {}

    @property
    def bad_sources(self) -> Set[PeerId]:
        """The sources that are never asked again, because they showed the right leaves but sent wrong pieces."""
        return self._bad_sources.keys()

    def distrust(self, source: PeerId) -> None:
        """Add a source to `bad_sources`."""
        self._bad_sources[source] = None
        if len(self._bad_sources) > MAX_BAD_SOURCES:
            del self._bad_sources[next(iter(self._bad_sources))]

    def target(self) -> Target | None:
        """Return the target of the unfinished download, if there is one, preferring memory to the disk."""
        if self._current is not None:
            return self._current.target
        if self._file is None:
            return None
        return max(self._file.targets(), key=lambda target: target.round, default=None)

    async def open(self, target: Target) -> PartialState:
        """Begin or resume the download of a state. Pieces of another state become unchecked, as some may still fit."""
        if self._current is None:
            self._current = await self._resume(self.target() or target)
        if self._current.target != target:
            self._current.unchecked |= self._current.verified
            self._current.verified.clear()
            self._rename(self._current, target)
        return self._current

    def begin_from(self, target: Target, vectors: Sequence[StoredVector]) -> None:
        """Begin a download with vectors of which most pieces are right. They are pinned, and stay as they are."""
        assert self._current is None
        all_pieces = set(range(len(vectors) * self._run.grid.chunks))
        self._current = PartialState(target, pin_all(vectors), unchecked=all_pieces, is_deferred=True)

    def steppable_chunks(self, partial: PartialState) -> list[int]:
        """Return the chunks that can take the next outer step, because they are present in all vectors.

        They are numbered within the next round's fragment.
        """
        present = partial.verified | partial.unchecked
        chunks = self._next_chunks(partial)
        return [offset for offset, chunk in enumerate(chunks) if present.issuperset(self._pieces_of(chunk))]

    async def step(self, partial: PartialState, decided: Decided, results: Mapping[int, Buffer]) -> None:
        """Apply the next round's outer step to the pieces that are present.

        Args:
            results: The round's means, by chunk number within its fragment. Pieces without one are discarded.
        """
        run = self._run
        value = decided.value
        effective_peers = decided.effective_peers
        round_number = partial.target.round + 1
        outer_steps = (round_number - 1) // run.fragments.count + 1
        steppable_chunks = set(self.steppable_chunks(partial))

        # All pieces must be checked again, so that those from an abandoned chain cannot pass as the new state's.
        partial.unchecked |= partial.verified
        partial.verified.clear()

        changed_chunks = () if value.keeps_base else self._next_chunks(partial)
        for offset, chunk in enumerate(changed_chunks):
            if offset not in results or offset not in steppable_chunks:
                partial.unchecked.difference_update(self._pieces_of(chunk))
                continue

            pieces = [vector_N.chunk(chunk).copy() for vector_N in partial.vectors]
            mean_n = run.result_codec.decode(results[offset], run.grid.length(chunk))
            peers = effective_peers[offset]
            rule = run.outer_optimizer.from_element(run.grid.bounds(chunk).start)
            with np.errstate(all="ignore"):  # A damaged piece may hold any bits.
                rule.step(pieces[0], tuple(pieces[1:]), mean_n, outer_steps, peers=peers, scheduled=value.step)
            for index, piece_n in zip(self._pieces_of(chunk), pieces, strict=True):
                await self._put(partial, index, piece_n)
            await asyncio.sleep(0)
        self._rename(partial, Target(round_number, value.state_digest))

    async def keep(self, partial: PartialState, index: int, data: Buffer) -> None:
        """Store a verified piece in its vector and in the file."""
        partial.verified.add(index)
        dtype = partial.vectors[index // self._run.grid.chunks].dtype
        await self._put(partial, index, np.frombuffer(data, dtype))

    async def finish(self, store: Store) -> tuple[StoredVector, ...]:
        """Hand over the complete vectors, and save them in `store` unless that is deferred. Raises StateError."""
        partial = self._current
        assert partial is not None, "nothing was downloaded"
        path = await self._verified_file(partial.target) if isinstance(store, DiskStore) else None
        if partial.is_deferred and store.deferred.is_active:
            store.deferred.unsaved_round = partial.target.round
        elif isinstance(store, DiskStore) and path is not None:
            await store.move_in_snapshot(partial.target.round, path)
        else:
            await store.save_snapshot(partial.target.round, partial.vectors)

        vectors = pin_all(partial.vectors)
        await self.clear()
        return vectors

    @property
    def has_unsaved_pieces(self) -> bool:
        """Whether `save_unfinished` has anything to write."""
        return self._current is not None and self._current.is_deferred

    async def save_unfinished(self) -> None:
        """Write a deferred download to its file for the next process. Nothing may be downloading any more."""
        partial = self._current
        if partial is None or not partial.is_deferred:
            return
        partial.is_deferred = False
        if self._file is not None:
            with self._drop_file_on_error():
                await asyncio.to_thread(self._file.open, partial.target)
        for index in sorted(partial.verified | partial.unchecked):
            vector, chunk = divmod(index, self._run.grid.chunks)
            piece_n = partial.vectors[vector].chunk(chunk).copy()
            if not is_zeros(piece_n):
                await self._write(partial, index, chunk_bytes(piece_n))

    async def clear(self) -> None:
        """Discard the download, releasing its vectors and removing its file."""
        partial = self._current
        self._current = None
        if partial is not None:
            release_all(partial.vectors)
        if self._file is not None:
            await asyncio.to_thread(self._file.remove_all_but, None)

    def _next_chunks(self, partial: PartialState) -> range:
        """Return the chunks that the round after the target changes."""
        fragment = self._run.fragments.of_round(partial.target.round + 1)
        return self._run.fragments.chunks(fragment)

    def _pieces_of(self, chunk: int) -> range:
        """Return the indices of a chunk's pieces, one for each vector."""
        chunks = self._run.grid.chunks
        vectors = 1 + self._run.outer_optimizer.vectors
        return range(chunk, vectors * chunks, chunks)

    async def _resume(self, target: Target) -> PartialState:
        """Load the pieces that this state's file has, and remove the files of other downloads."""
        grid = self._run.grid
        dtypes = self._run.outer_optimizer.dtypes
        stores = [self._chunks.of_vector(grid, vector, dtype) for vector, dtype in enumerate(dtypes)]
        vectors = tuple(StoredVector.zeros(grid, store, dtype) for store, dtype in zip(stores, dtypes, strict=True))
        partial = PartialState(target, vectors)

        is_large = not write_budget.fits_reduced_budget(self._run.state_bytes)
        has_file = self.target() is not None
        if self._deferred.is_active and is_large and not has_file:
            partial.is_deferred = True
            return partial

        file = self._file
        with self._drop_file_on_error():
            if file is not None and await asyncio.to_thread(file.open, target):
                pieces = file.pieces(target)
                while piece := await asyncio.to_thread(next, pieces, None):
                    index, piece_n = piece
                    vector, chunk = divmod(index, grid.chunks)
                    partial.vectors[vector].write(chunk, piece_n)
                    # The chunk's other pieces may be here too without being listed, if they are all zeros.
                    partial.unchecked.update(self._pieces_of(chunk))
        return partial

    async def _put(self, partial: PartialState, index: int, piece_n: StateVector) -> None:
        vector, chunk = divmod(index, self._run.grid.chunks)
        vector_N = partial.vectors[vector]
        # The outer optimizer's initial vectors are zeros, which take no space as long as they are not written.
        if not vector_N.version.is_written(chunk) and is_zeros(piece_n):
            return

        vector_N.write(chunk, piece_n)
        if not partial.is_deferred:
            await self._write(partial, index, chunk_bytes(piece_n))

    async def _write(self, partial: PartialState, index: int, data: Buffer) -> None:
        """Write a piece to the download's file, if there is one."""
        if self._file is not None:
            with self._drop_file_on_error():
                await asyncio.to_thread(self._file.write, partial.target, index, data)

    def _rename(self, partial: PartialState, target: Target) -> None:
        before = partial.target
        partial.target = target
        if self._file is not None and not partial.is_deferred:
            with self._drop_file_on_error():
                self._file.rename(before, target)

    async def _verified_file(self, target: Target) -> Path | None:
        """Return the file's path if it is a correct snapshot of the state. A cancelled write may have left a gap."""
        if self._file is None:
            return None
        path = self._file.path(target)
        vectors = open_snapshot(path)
        if vectors is None:
            return None

        with suppress(StateError):
            leaves = await state_leaves_async(self._run.grid, vectors)
            if await merkle_root_async(leaves) == target.state_digest:
                return path
        return None

    @contextmanager
    def _drop_file_on_error(self) -> Generator[None]:
        """Turn an OSError in the block into a message, and continue the download without a file."""
        try:
            yield
        except OSError as error:
            file = self._file
            self._file = None
            if file is not None:  # Several writes may fail at once.
                self._log(
                    f"cannot keep what is downloaded in {file.folder} ({error.strerror}): a restart begins it anew"
                )
                with suppress(OSError):
                    file.remove_all_but(None)  # The chunk stores and the snapshot may need the space.

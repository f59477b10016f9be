"""Keeps the pieces of an unfinished download in the peer's chunk stores, and in a file.

The complete vectors become the head's without a copy, and the file becomes its snapshot. So a newcomer writes the state
once, or twice if its chunk stores lie in files.

    STATE/download/000000007-<state digest>     a snapshot's header, then its vectors, with holes for zeros

A resumed download compares every piece with its leaf, and fetches damaged pieces again. One download is kept at a time:
when rounds go on, its pieces take their outer steps, and its file gets a new name. If the disk refuses the file, the
download goes on without it, and a message says so.

Donors that sent wrong pieces are remembered here as well, until the process ends.
"""

import asyncio
import os
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import accumulate, product
from pathlib import Path

import numpy as np

from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.disk import write_at
from swarm.storage.store import DiskStore, Store, open_snapshot, snapshot_header
from swarm.vector.digest import Buffer, chunk_bytes, leaves_by_turns, root_by_turns
from swarm.vector.grid import DType, Grid, StateVector
from swarm.vector.stored import StoredVector, is_zeros, pin_all, release_all

_OWNER_ONLY = 0o600
MAX_LIARS = 1000
"""Only the newest are remembered. An attacker with more identities is asked once for each."""


@dataclass(frozen=True)
class Target:
    """The state that is downloaded."""

    round: int
    state_digest: bytes


class DownloadFile:
    """The file that lets a download outlive its process. Every method raises OSError, and may block.

    It does not say which pieces it has. Releases up to 0.8 wrote no header, and such a file goes on without one.
    """

    def __init__(self, folder: Path, grid: Grid, dtypes: Sequence[DType]) -> None:
        self.folder, self._grid, self._dtypes = folder, grid, dtypes
        self._starts = [0, *accumulate(dtype.itemsize * grid.elements for dtype in dtypes)]
        self._begin = 0
        """Where the first vector lies."""

    def path(self, target: Target) -> Path:
        return self.folder / f"{target.round:09d}-{target.state_digest.hex()}"

    def targets(self) -> list[Target]:
        found: list[Target] = []
        for path in self.folder.iterdir() if self.folder.is_dir() else ():
            number, dash, digest = path.name.partition("-")
            if dash and number.isdecimal():
                with suppress(ValueError):  # a foreign file
                    found.append(Target(int(number), bytes.fromhex(digest)))
        return found

    def open(self, target: Target) -> bool:
        """Makes the file of a state, and removes those of others. Returns whether it was there before."""
        path, header = self.path(target), snapshot_header(self._grid.elements, self._dtypes)
        self.folder.mkdir(parents=True, exist_ok=True)
        self.remove_all_but(target)
        was_there, size_bytes = path.exists(), len(header) + self._starts[-1]
        if not was_there:
            write_at(path, header, 0, mode=_OWNER_ONLY)
            os.truncate(path, size_bytes)
        with path.open("rb") as file:
            # Either sign may be damaged.
            has_header = file.read(len(header)) == header or path.stat().st_size == size_bytes
        self._begin = len(header) if has_header else 0
        return was_there

    def pieces(self, target: Target) -> Iterator[tuple[int, StateVector]]:
        """Each piece that is not all zeros. A file that ends early, or is too long, is read as far as it goes."""
        with self.path(target).open("rb") as file:
            file.seek(self._begin)
            for index, (dtype, chunk) in enumerate(product(self._dtypes, range(self._grid.chunks))):
                piece_n = np.zeros(self._grid.length(chunk), dtype)
                if not file.readinto(chunk_bytes(piece_n)):
                    return
                if not is_zeros(piece_n):
                    yield index, piece_n

    def write(self, target: Target, index: int, data: Buffer) -> None:
        vector, chunk = divmod(index, self._grid.chunks)
        offset = self._begin + self._starts[vector] + self._dtypes[vector].itemsize * self._grid.bounds(chunk).start
        write_at(self.path(target), data, offset, mode=_OWNER_ONLY)

    def rename(self, before: Target, after: Target) -> None:
        self.path(before).rename(self.path(after))

    def remove_all_but(self, kept: Target | None) -> None:
        for target in self.targets():
            if target != kept:
                self.path(target).unlink(missing_ok=True)


@dataclass
class PartialState:
    """One state, as far as its pieces have arrived."""

    target: Target
    vectors: tuple[StoredVector, ...]
    """Arbitrary where no piece is held."""
    held: set[int] = field(default_factory=set[int])
    """Verified pieces; index = vector x chunks + chunk."""
    unchecked: set[int] = field(default_factory=set[int])
    """Pieces that were read from the file or computed here, and have yet to be compared with their leaves."""


class DownloadStore:
    """Keeps the download between the tries of one process, and in `folder` between processes."""

    def __init__(
        self, run: Run, folder: Path | None, say: Callable[[str], None], chunks: ChunkStores | None = None
    ) -> None:
        """Without a folder, no file is kept. Methods raise StateError if the disk refuses a chunk of `chunks`."""
        self._run = run
        self._file = None if folder is None else DownloadFile(folder, run.grid, run.rule.dtypes)
        self._chunks = chunks or ChunkStores()
        self._log = say
        self._current: PartialState | None = None
        self._bad_sources: dict[PeerId, None] = {}

    @property
    def bad_sources(self) -> Set[PeerId]:
        """Donors that are not asked again, because they showed the right leaves and sent other pieces."""
        return self._bad_sources.keys()

    def distrust(self, donor: PeerId) -> None:
        self._bad_sources[donor] = None
        if len(self._bad_sources) > MAX_LIARS:
            del self._bad_sources[next(iter(self._bad_sources))]

    def target(self) -> Target | None:
        """The target of the unfinished download. The one in memory goes before one on disk."""
        if self._current is not None:
            return self._current.target
        found = [] if self._file is None else self._file.targets()
        return max(found, key=lambda target: target.round, default=None)

    async def open(self, target: Target) -> PartialState:
        """Resumes or begins the download of a state. Pieces of another state stay unchecked: some may be the same."""
        if self._current is None:
            self._current = await self._resume(self.target() or target)
        if self._current.target != target:
            self._current.unchecked |= self._current.held
            self._current.held.clear()
            self._rename(self._current, target)
        return self._current

    def steppable(self, partial: PartialState) -> list[int]:
        """The chunks of the next round, in its own grid, of which the pieces of all vectors are here."""
        here = partial.held | partial.unchecked
        return [at for at, chunk in enumerate(self._next_chunks(partial)) if here.issuperset(self._pieces_of(chunk))]

    async def step(self, partial: PartialState, decided: Decided, results: Mapping[int, Buffer]) -> None:
        """Takes the pieces through the next round. `results` are by chunk of its grid; pieces without one are lost."""
        value, peers = decided.value, decided.effective_peers
        run, number, steppable = self._run, partial.target.round + 1, set(self.steppable(partial))
        # All pieces are checked again: those of a lost chain must not pass as the new state's.
        partial.unchecked |= partial.held
        partial.held.clear()
        for at, chunk in enumerate(() if value.keeps_base else self._next_chunks(partial)):
            if at not in results or at not in steppable:
                partial.unchecked.difference_update(self._pieces_of(chunk))
                continue
            slices = [vector_N.chunk(chunk).copy() for vector_N in partial.vectors]
            mean_n = run.result_codec.decode(results[at], run.grid.length(chunk))
            with np.errstate(all="ignore"):  # a damaged piece may hold any bits
                steps = (number - 1) // run.fragments.count + 1
                run.rule.step(slices[0], tuple(slices[1:]), mean_n, steps, peers=peers[at], scheduled=value.step)
            for index, piece_n in zip(self._pieces_of(chunk), slices, strict=True):
                await self._put(partial, index, piece_n)
            await asyncio.sleep(0)
        self._rename(partial, Target(number, value.state_digest))

    async def keep(self, partial: PartialState, index: int, data: Buffer) -> None:
        """Puts a verified piece into its vector and onto the disk."""
        partial.held.add(index)
        await self._put(partial, index, np.frombuffer(data, partial.vectors[index // self._run.grid.chunks].dtype))

    async def finish(self, store: Store) -> tuple[StoredVector, ...]:
        """Makes the complete download a snapshot of `store`, and hands its vectors over. Raises StateError."""
        partial = self._current
        assert partial is not None, "nothing was downloaded"
        if isinstance(store, DiskStore) and (path := await self._as_snapshot(partial.target)) is not None:
            await store.move_in_snapshot(partial.target.round, path)
        else:
            await store.save_snapshot(partial.target.round, partial.vectors)
        vectors = pin_all(partial.vectors)
        await self.clear()
        return vectors

    async def clear(self) -> None:
        """Removes the download, and releases its vectors."""
        partial, self._current = self._current, None
        release_all(() if partial is None else partial.vectors)
        if self._file is not None:
            await asyncio.to_thread(self._file.remove_all_but, None)

    def _next_chunks(self, partial: PartialState) -> range:
        return self._run.fragments.chunks(self._run.fragments.of_round(partial.target.round + 1))

    def _pieces_of(self, chunk: int) -> range:
        return range(chunk, (1 + self._run.rule.vectors) * self._run.grid.chunks, self._run.grid.chunks)

    async def _resume(self, target: Target) -> PartialState:
        """The pieces of this state that its file has. Other downloads are removed."""
        grid, file = self._run.grid, self._file
        stores = [(self._chunks.of_vector(grid, at, dtype), dtype) for at, dtype in enumerate(self._run.rule.dtypes)]
        partial = PartialState(target, tuple(StoredVector.zeros(grid, store, dtype) for store, dtype in stores))
        with self._or_without_file():
            if file is not None and await asyncio.to_thread(file.open, target):
                pieces = file.pieces(target)
                while (found := await asyncio.to_thread(next, pieces, None)) is not None:
                    vector, chunk = divmod(found[0], grid.chunks)
                    partial.vectors[vector].write(chunk, found[1])
                    partial.unchecked.update(self._pieces_of(chunk))
        return partial

    async def _put(self, partial: PartialState, index: int, piece_n: StateVector) -> None:
        vector, chunk = divmod(index, self._run.grid.chunks)
        vector_N = partial.vectors[vector]
        # The outer vectors of state 0 are zeros, which take no room.
        if vector_N.version.is_written(chunk) or not is_zeros(piece_n):
            vector_N.write(chunk, piece_n)
            await self._write(partial, index, chunk_bytes(piece_n))

    async def _write(self, partial: PartialState, index: int, data: Buffer) -> None:
        if self._file is not None:
            with self._or_without_file():
                await asyncio.to_thread(self._file.write, partial.target, index, data)

    def _rename(self, partial: PartialState, target: Target) -> None:
        before, partial.target = partial.target, target
        if self._file is not None:
            with self._or_without_file():
                self._file.rename(before, target)

    async def _as_snapshot(self, target: Target) -> Path | None:
        """The file, if it is a snapshot of the state. A write that was cancelled may be missing in it."""
        if self._file is not None and (vectors := open_snapshot(path := self._file.path(target))) is not None:
            with suppress(StateError):
                if await root_by_turns(await leaves_by_turns(self._run.grid, vectors)) == target.state_digest:
                    return path
        return None

    @contextmanager
    def _or_without_file(self) -> Generator[None]:
        try:
            yield
        except OSError as error:
            file, self._file = self._file, None
            if file is not None:  # several writes may fail at once
                self._log(
                    f"cannot keep what is downloaded in {file.folder} ({error.strerror}): a restart begins it anew"
                )
                with suppress(OSError):
                    file.remove_all_but(None)  # the chunk stores and the snapshot may need its room

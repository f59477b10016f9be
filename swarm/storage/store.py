"""Stores a peer's state on disk. `memory_store.py` stands in for it in simulations.

    STATE/acceptor              promises and votes of the open round; rewritten atomically, synced before a vote is sent
    STATE/restarts              the founders' restarts this peer has taken last (swarm.chain.restarts)
    STATE/governance/*          amendments and revocations, one per file (swarm.storage.documents)
    STATE/records/000007        commit record of round 7
    STATE/tokens                the tokens on record at some of these rounds; only a cache (swarm.storage.tokens)
    STATE/results/000007-ab12   encoded results of a value of round 7, in grid order. The last `kept_rounds` stay,
                                and all since the newest snapshot; with `tapestry join --archive` all stay
    STATE/snapshots/000007      base and outer-optimiser state after round 7 (safetensors); the last two, or as many as
                                `tapestry join --checkpoints` says. State 0 stays too if `Model.is_from_folder`. An
                                auxiliary peer keeps older ones as well (swarm.storage.history)
    STATE/residual              the rest of this peer's updates that no round has taken (swarm.storage.checkpoints)
    STATE/spent                 the last round in which this peer revealed a self-mask (swarm.reduce.secure)

No file is overwritten in place: its new content is written beside it, synced and renamed. Records and snapshots that
are damaged, or belong to an abandoned chain, are renamed to NAME.damaged and never read. All such records stay, and the
newest KEPT_ASIDE snapshots.
"""

import asyncio
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from swarm.chain.position import last_round
from swarm.chain.run import KEPT_ROUNDS
from swarm.charter.epochs import MAX_DOCUMENT_BYTES
from swarm.errors import StateError
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.disk import (
    disk_errors,
    half_written,
    map_file,
    move_file,
    read_file,
    remove_half_written,
    replace_files,
    require_room,
    write_file,
)
from swarm.storage.tensors import open_vectors, safetensors_header, safetensors_parts
from swarm.vector.grid import Buffer, DType, Readable, bytes_of

KEPT_SNAPSHOTS = 2
"""The newest, and the one before it in case the newest is damaged."""
KEPT_ASIDE = 2
"""Snapshots set aside that stay. Without a limit, a run that parts again and again would fill the disk."""
RECORDS_AT_ONCE = 256
"""The most records in one call of `save_records`."""
_ASIDE = ".damaged"
_OWNER_ONLY = 0o600


class Store(Protocol):
    """Durable storage of one peer in one run. `save_*` return once a crash can no longer lose the data."""

    chunks: ChunkStores
    """Where the peer's large vectors lie while it runs. Unlike all else here, they end with the process."""
    keeps_residual: bool
    """Whether `save_residual` is worth the work of encoding one."""
    kept_rounds: int
    """Rounds back for which results are kept."""
    kept_snapshots: int
    """The newest snapshots that stay when one is saved."""
    keeps_initial_state: bool
    """Whether the snapshot of state 0 stays beside the newest ones."""

    def load_acceptor(self) -> bytes | None: ...
    async def save_acceptor(self, data: bytes) -> None: ...
    def load_restarts(self) -> bytes | None: ...
    async def save_restarts(self, data: bytes) -> None: ...
    def load_documents(self) -> Sequence[bytes]:
        """Governance documents, those that were put into the folder by hand included."""
        ...

    async def save_document(self, name: str, data: bytes) -> None: ...
    def drop_document(self, data: bytes) -> None: ...
    def load_record(self, round_number: int) -> bytes | None: ...
    async def save_record(self, round_number: int, data: bytes) -> None: ...
    async def save_records(self, first: int, records: Sequence[bytes]) -> None:
        """Saves the records of the rounds from `first` on."""
        ...

    async def save_results(self, round_number: int, digest: bytes, results: Sequence[Buffer]) -> None: ...
    def load_result(self, round_number: int, digest: bytes, offset: int, length: int) -> bytes | None:
        """Bytes of one chunk of a saved value, or None if it is not here."""
        ...

    def map_results(self, round_number: int, digest: bytes) -> Buffer | None:
        """All chunks of a saved value, or None. Those of a file take no memory, and outlast its removal."""
        ...

    async def save_snapshot(self, round_number: int, vectors: Sequence[Readable]) -> None:
        """The vectors must not change until this returns. Old snapshots go, but never this one: rollbacks need it."""
        ...

    def snapshots(self) -> Sequence[int]:
        """Rounds with a snapshot, newest first."""
        ...

    def load_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        """Opens a snapshot, which stays readable if it is removed. Reading it may raise StateError."""
        ...

    async def fetch_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        """As `load_snapshot`, without holding up the event loop."""
        ...

    def set_aside_snapshot(self, round_number: int) -> None:
        """Sets a damaged snapshot aside, so that a good one can replace it. The newest `KEPT_ASIDE` stay."""
        ...

    async def remove_snapshot(self, round_number: int) -> None: ...
    def remove_aside(self) -> None:
        """Removes the snapshots that were set aside."""
        ...

    def written_at(self, round_number: int) -> Sequence[float]:
        """When a round's record and snapshot were written, in Unix seconds, as far as that is known."""
        ...

    def set_aside_record(self, round_number: int) -> None:
        """Sets a damaged record aside. All of them stay."""
        ...

    async def save_residual(self, parts: Iterable[Buffer]) -> None: ...
    def load_residual(self, offset: int, length: int) -> bytes | None:
        """At most so many bytes of the saved residual; None if there is none."""
        ...

    def drop_residual(self) -> None: ...

    async def save_spent(self, round_number: int) -> None: ...
    def load_spent(self) -> int:
        """The last round in which this peer revealed a self-mask (swarm.reduce.secure); 0 if there was none."""
        ...


class DiskStore:
    """A store in a folder. Every error of the disk is a StateError that names the file."""

    keeps_residual = True
    keeps_initial_state = False

    def __init__(
        self,
        folder: Path,
        *,
        kept_snapshots: int = KEPT_SNAPSHOTS,
        archive: bool = False,
        read_only: bool = False,
        chunks: ChunkStores | None = None,
    ) -> None:
        """Opens or makes the folder. With `read_only` nothing in it changes, since its peer may be at work.

        With `archive` the results of all rounds and state 0 are kept, so that the run can be replayed from its
        beginning.

        Raises:
            StateError: the folder cannot be written.
        """
        assert kept_snapshots >= 1, kept_snapshots
        self.folder = folder
        self.chunks = chunks or ChunkStores()
        self.kept_rounds = KEPT_ROUNDS
        self.kept_snapshots = kept_snapshots
        self._archive = archive
        self._writing_records = threading.Lock()
        """The thread of a cancelled write goes on."""
        if read_only:
            return
        with disk_errors(folder, "use the state folder"):
            (folder / "records").mkdir(parents=True, exist_ok=True)
            for name in ("governance", "results", "snapshots"):
                (folder / name).mkdir(exist_ok=True)
                remove_half_written(folder / name)
            remove_half_written(folder)
            # Records are too many to list, and only those after the last can be half written.
            last = last_round(lambda number: self._record_path(number).exists())
            for number in range(last + 1, last + 1 + RECORDS_AT_ONCE):
                half_written(self._record_path(number)).unlink(missing_ok=True)

    def load_acceptor(self) -> bytes | None:
        return read_file(self.folder / "acceptor")

    async def save_acceptor(self, data: bytes) -> None:
        await write_file(self.folder / "acceptor", [data])

    def load_restarts(self) -> bytes | None:
        return read_file(self.folder / "restarts")

    async def save_restarts(self, data: bytes) -> None:
        await write_file(self.folder / "restarts", [data])

    def load_documents(self) -> Sequence[bytes]:
        folder = self.folder / "governance"
        with disk_errors(folder):
            paths = sorted(path for path in folder.iterdir() if path.is_file() and not path.name.endswith(".new"))
            paths = [path for path in paths if path.stat().st_size <= MAX_DOCUMENT_BYTES]
        return [data for path in paths if (data := read_file(path)) is not None]

    async def save_document(self, name: str, data: bytes) -> None:
        await write_file(self.folder / "governance" / name, [data])

    def drop_document(self, data: bytes) -> None:
        folder = self.folder / "governance"
        with disk_errors(folder):
            for path in folder.iterdir():
                if path.is_file() and path.stat().st_size == len(data) and path.read_bytes() == data:
                    path.unlink()

    def load_record(self, round_number: int) -> bytes | None:
        return read_file(self._record_path(round_number))

    async def save_record(self, round_number: int, data: bytes) -> None:
        await self.save_records(round_number, [data])

    async def save_records(self, first: int, records: Sequence[bytes]) -> None:
        def write() -> None:
            with self._writing_records:
                replace_files({self._record_path(number): data for number, data in enumerate(records, first)})

        await asyncio.to_thread(write)

    def _record_path(self, round_number: int) -> Path:
        return self.folder / "records" / _name(round_number)

    async def save_results(self, round_number: int, digest: bytes, results: Sequence[Buffer]) -> None:
        await write_file(self._results_path(round_number, digest), results)
        if not self._archive:
            await asyncio.to_thread(self._remove_old_results, round_number)  # removing gigabytes takes a while, too

    def _remove_old_results(self, round_number: int) -> None:
        oldest = _name(oldest_kept(round_number, self.kept_rounds, self.snapshots()))
        abandoned = _name(round_number + self.kept_rounds + 1)  # far later rounds are those of a chain that was left
        with disk_errors(self.folder / "results"):
            for path in (self.folder / "results").iterdir():
                if path.name < oldest or path.name > abandoned:
                    path.unlink(missing_ok=True)

    def load_result(self, round_number: int, digest: bytes, offset: int, length: int) -> bytes | None:
        try:
            with self._results_path(round_number, digest).open("rb") as file:
                file.seek(offset)
                data = file.read(length)
        except OSError:
            return None
        return data if len(data) == length else None

    def map_results(self, round_number: int, digest: bytes) -> Buffer | None:
        with suppress(StateError):
            return map_file(self._results_path(round_number, digest))
        return None

    async def save_snapshot(self, round_number: int, vectors: Sequence[Readable]) -> None:
        tensors = {_vector_name(number): vector for number, vector in enumerate(vectors)}
        path = self.folder / "snapshots" / _name(round_number)
        require_room(path, bytes_of(vectors))
        await write_file(path, safetensors_parts(tensors))
        await asyncio.to_thread(self._remove_old_snapshots, round_number)

    async def move_in_snapshot(self, round_number: int, path: Path) -> None:
        """As `save_snapshot`, for a file of the same disk that `open_snapshot` reads."""
        await asyncio.to_thread(move_file, path, self.folder / "snapshots" / _name(round_number))
        await asyncio.to_thread(self._remove_old_snapshots, round_number)

    def _remove_old_snapshots(self, saved: int) -> None:
        with disk_errors(self.folder / "snapshots"):
            for old in self.snapshots()[self.kept_snapshots :]:
                if old != saved and (old or not (self._archive or self.keeps_initial_state)):
                    (self.folder / "snapshots" / _name(old)).unlink(missing_ok=True)

    def snapshots(self) -> Sequence[int]:
        return snapshot_rounds(self.folder)

    def load_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        return open_snapshot(self.folder / "snapshots" / _name(round_number))

    async def fetch_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        return await asyncio.to_thread(self.load_snapshot, round_number)

    def set_aside_snapshot(self, round_number: int) -> None:
        _set_aside(self.folder / "snapshots" / _name(round_number))
        _remove_old_aside(self.folder / "snapshots", KEPT_ASIDE)

    async def remove_snapshot(self, round_number: int) -> None:
        path = self.folder / "snapshots" / _name(round_number)
        with disk_errors(path):
            await asyncio.to_thread(path.unlink, missing_ok=True)

    def remove_aside(self) -> None:
        _remove_old_aside(self.folder / "snapshots", 0)

    def written_at(self, round_number: int) -> Sequence[float]:
        found: list[float] = []
        for kind in ("records", "snapshots"):
            with suppress(OSError):
                found.append((self.folder / kind / _name(round_number)).stat().st_mtime)
        return found

    def set_aside_record(self, round_number: int) -> None:
        _set_aside(self._record_path(round_number))

    async def save_residual(self, parts: Iterable[Buffer]) -> None:
        # For the owner only: unlike a base, the residual comes from this peer's data alone.
        await write_file(self.folder / "residual", parts, mode=_OWNER_ONLY)

    def load_residual(self, offset: int, length: int) -> bytes | None:
        path = self.folder / "residual"
        with disk_errors(path), suppress(FileNotFoundError), path.open("rb") as file:
            file.seek(offset)
            return file.read(length)
        return None

    async def save_spent(self, round_number: int) -> None:
        await write_file(self.folder / "spent", [str(round_number).encode()])

    def load_spent(self) -> int:
        data = read_file(self.folder / "spent") or b"0"
        if not data.isdigit():
            raise StateError(f"{self.folder / 'spent'} is corrupted: it says which update may not be sent again")
        return int(data)

    def drop_residual(self) -> None:
        """Deletes a residual that is stale, or was made from withdrawn data. Raises StateError."""
        with disk_errors(self.folder / "residual"):
            (self.folder / "residual").unlink(missing_ok=True)

    def _results_path(self, round_number: int, digest: bytes) -> Path:
        return self.folder / "results" / f"{_name(round_number)}-{digest.hex()[:32]}"


def open_snapshot(path: Path) -> tuple[Readable, ...] | None:
    """The base and the outer vectors of a snapshot's file; None if it is missing or no such file."""
    try:
        tensors = open_vectors(path)
        return tuple(tensors[_vector_name(number)] for number in range(len(tensors)))
    except (OSError, ValueError, KeyError):
        return None


def snapshot_header(elements: int, dtypes: Sequence[DType]) -> bytes:
    """The bytes before the vectors in a snapshot's file."""
    return safetensors_header({_vector_name(number): (elements, dtype) for number, dtype in enumerate(dtypes)})


def snapshot_rounds(folder: Path) -> Sequence[int]:
    """Rounds with a snapshot in a state folder, newest first. Raises StateError."""
    return _rounds(folder / "snapshots")


def result_rounds(folder: Path) -> Sequence[int]:
    """Rounds with results in a state folder, newest first. Raises StateError."""
    return _rounds(folder / "results")


def _rounds(folder: Path) -> Sequence[int]:
    with disk_errors(folder):
        names = [path.name.partition("-")[0] for path in folder.iterdir()] if folder.exists() else []
    return sorted({int(name) for name in names if name.isdecimal()}, reverse=True)


def oldest_kept(round_number: int, kept_rounds: int, snapshots: Sequence[int]) -> int:
    """The first round whose results stay once those of `round_number` are saved.

    Other peers may ask for the last few. A restart needs all results since the newest checkpoint, which is old if the
    disk was full. If all disks were full and these results were gone, no peer could restore the committed state.
    """
    newest = next(iter(snapshots), round_number)
    return min(round_number - kept_rounds, newest + 1)


def _name(round_number: int) -> str:
    return f"{max(round_number, 0):09d}"


def _vector_name(number: int) -> str:
    return "base" if number == 0 else f"outer.{number - 1}"


def _set_aside(path: Path) -> None:
    with disk_errors(path):
        if path.exists():
            path.rename(path.with_name(f"{path.name}{_ASIDE}"))


def _remove_old_aside(folder: Path, kept: int) -> None:
    """Keeps the snapshots that were written last."""
    with disk_errors(folder):
        aside = [path for path in folder.glob(f"*{_ASIDE}") if path.stem.isdecimal()]
        for path in sorted(aside, key=lambda path: (path.stat().st_mtime, path.name), reverse=True)[kept:]:
            path.unlink(missing_ok=True)

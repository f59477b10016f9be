"""Defines `Store`, a peer's durable storage, and implements it as a state folder on disk.

    STATE/acceptor              the promises and votes of the open round, which are synced before a vote is sent
    STATE/restarts              the founders' latest orders to replace the voters (swarm.chain.restarts)
    STATE/cleanup.json          the files that a retraining has yet to delete (swarm.node.cleanup)
    STATE/governance/*          amendments and revocations, one per file (swarm.storage.documents)
    STATE/records/000007        the commit record of round 7
    STATE/tokens                a cache of the run's token count at some rounds (swarm.storage.tokens)
    STATE/results/000007-ab12   the encoded means of a value that was proposed in round 7, in the order of chunks
    STATE/snapshots/000007      the base and the outer optimizer's state after round 7, as safetensors
    STATE/residual              what no round has taken of this peer's updates yet (swarm.storage.checkpoints)
    STATE/spent                 the last round in which this peer's update entered a readable secure sum
    STATE/convictions           the owners whose means were provably wrong (swarm.round.checking.suspects)
    STATE/evidence/*            proofs of other participants' faults (swarm.storage.evidence_folder)

Results are kept for the last `kept_rounds` rounds and for all rounds since the newest snapshot, or for ever with
`tapestry join --archive`. The last two snapshots are kept, or as many as `--checkpoints` says, plus the initial state
if the model came from a folder. An auxiliary peer keeps older ones as well (swarm.storage.history), and a
peer with data of its own keeps the bases from before that data counted (swarm.storage.kept_bases). Both also keep the
base with the best scores (swarm.storage.best_base), and members' peers keep those of proposed rollbacks
(swarm.node.proposed_states). A peer that does not vote may write no results at all (swarm.storage.deferred_writes).

No file is overwritten in place. Its new content is written beside it, synced and renamed. Records and snapshots that
are damaged, or that belong to an abandoned chain, are *set aside*: renamed to NAME.damaged and no longer loaded. All
such records are kept, but only the newest `KEPT_ASIDE` such snapshots, and none after a rollback that undoes withdrawn
data. `memory_store.py` is the `Store` of simulations.
"""

import asyncio
import re
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Protocol

from swarm.chain.position import last_round
from swarm.chain.run import KEPT_ROUNDS
from swarm.charter.epochs import MAX_DOCUMENT_BYTES
from swarm.errors import StateError
from swarm.platform.files import open_removable, prune_file, remove_file, remove_tree, rename_path
from swarm.sandbox.start import SCRATCH_NAME
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.deferred_writes import DeferredWrites
from swarm.storage.disk import (
    disk_errors,
    half_written,
    map_file,
    move_file,
    read_file,
    remove_half_written,
    replace_files,
    require_free_space,
    write_file,
)
from swarm.storage.evidence_folder import EvidenceFolder
from swarm.storage.optimizer_files import RECENT_STEPS_FILE, SHARDS_FOLDER, STATE_FILE
from swarm.storage.staged_results import ResultsInFile, StagedResults
from swarm.storage.tensors import open_vectors, safetensors_header, safetensors_parts
from swarm.vector.grid import Buffer, DType, Readable, bytes_of

LOG_NAME = "log"
"""The file in STATE/governance that has the order of the others."""
KEPT_SNAPSHOTS = 2
"""The newest snapshot, and the one before it in case the newest is damaged."""
KEPT_ASIDE = 2
"""How many set-aside snapshots are kept. Without a limit, a run that forks again and again would fill the disk."""
RECORDS_AT_ONCE = 256
"""The maximum number of records in one call of `save_records`."""
_ASIDE_SUFFIX = ".damaged"
_CLEANUP_FILE = "cleanup.json"
_ABANDONED_NAME = re.compile(r"snapshots/[0-9]+\.damaged|results/[0-9]+[-.\w]*")
_OPTIMIZER_FILES = tuple(f"{SCRATCH_NAME}/{name}" for name in (STATE_FILE, SHARDS_FOLDER, RECENT_STEPS_FILE))
_OWNER_ONLY = 0o600


class Store(Protocol):
    """The durable storage of one peer in one run.

    A `save_` method returns only when a crash can no longer lose the data. A `load_` method returns None if nothing
    has been saved. Errors of the disk raise StateError.
    """

    chunks: ChunkStores
    """Holds the peer's large vectors while it runs. They end with the process."""
    deferred: DeferredWrites
    """Holds what the peer does not write while it has no vote. That ends with the process too."""
    keeps_residual: bool
    """Whether `save_residual` keeps anything, and so is worth the work of encoding a residual."""
    kept_rounds: int
    """The number of recent rounds whose results are kept."""
    kept_snapshots: int
    """The number of recent snapshots that remain when a new one is saved."""
    keeps_initial_state: bool
    """Whether the snapshot of round 0 remains in addition to those."""
    pinned: dict[str, tuple[range, ...]]
    """Rounds that stay restorable, by purpose. A range keeps its first round's snapshot and the others' results."""

    def load_acceptor(self) -> bytes | None:
        """Return the encoded promises and votes of the open round."""
        ...

    async def save_acceptor(self, data: bytes) -> None:
        """Replace the encoded promises and votes of the open round."""
        ...

    def load_restarts(self) -> bytes | None:
        """Return the encoded restarts that this peer has accepted last."""
        ...

    async def save_restarts(self, data: bytes) -> None:
        """Replace the encoded restarts."""
        ...

    def load_documents(self) -> Sequence[bytes]:
        """Return all governance documents, including those that were put into the folder by hand."""
        ...

    async def save_document(self, name: str, data: bytes) -> None:
        """Save a governance document under a file name."""
        ...

    def drop_document(self, data: bytes) -> None:
        """Delete every governance document with exactly this content."""
        ...

    def load_log(self) -> bytes | None:
        """Return the encoded log, which has the order of the governance documents."""
        ...

    async def save_log(self, data: bytes) -> None:
        """Replace the encoded log."""
        ...

    def load_record(self, round_number: int) -> bytes | None:
        """Return the commit record of a round."""
        ...

    async def save_record(self, round_number: int, data: bytes) -> None:
        """Save the commit record of a round."""
        ...

    async def save_records(self, first: int, records: Sequence[bytes]) -> None:
        """Save the records of consecutive rounds, beginning with round `first`."""
        ...

    def set_aside_record(self, round_number: int) -> None:
        """Set a damaged or abandoned record aside, so that it is no longer loaded."""
        ...

    def load_aside_records(self) -> Iterable[bytes]:
        """Return the records that were set aside and are still kept, in the order of their rounds."""
        ...

    async def save_results(self, round_number: int, digest: bytes, results: Sequence[Buffer]) -> None:
        """Save the encoded results of the value with this digest, and remove results that are too old."""
        ...

    def stage_results(self, round_number: int) -> StagedResults:
        """Begin to save the results of a value whose digest is not known yet."""
        ...

    def load_result(self, round_number: int, digest: bytes, offset: int, length: int) -> bytes | None:
        """Return a range of the saved results of a value, or None if it cannot be read."""
        ...

    def map_results(self, round_number: int, digest: bytes) -> Buffer | None:
        """Return all saved results of a value, or None. A file is only mapped, and stays readable after its removal."""
        ...

    async def save_snapshot(self, round_number: int, vectors: Sequence[Readable]) -> None:
        """Save the state after a round. The vectors must not change until this returns.

        Old snapshots are removed, but never this one, which after a rollback may be older than the others.
        """
        ...

    def snapshots(self) -> Sequence[int]:
        """Return the rounds that have a snapshot, newest first."""
        ...

    def load_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        """Open a snapshot's vectors, which stay readable if it is removed. Reading them may raise StateError."""
        ...

    async def fetch_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        """Like `load_snapshot`, but without blocking the event loop."""
        ...

    def set_aside_snapshot(self, round_number: int) -> None:
        """Set a damaged snapshot aside, so that a good one can replace it."""
        ...

    async def remove_snapshot(self, round_number: int) -> None:
        """Delete a snapshot, if it exists."""
        ...

    def remove_aside(self) -> None:
        """Delete all snapshots that were set aside."""
        ...

    def abandoned_files(self, fork_round: int) -> Sequence[str]:
        """Return the names of the files that leaving the stored chain after this round would make useless.

        These are the later rounds' results, the optimizer's state that was trained in them, and all snapshots that are
        set aside or will be by then.
        """
        ...

    async def remove_abandoned(self, name: str) -> None:
        """Delete a file that `abandoned_files` has named, if it exists."""
        ...

    def load_cleanup(self) -> bytes | None:
        """Return the encoded plan of a cleanup that is not finished."""
        ...

    async def save_cleanup(self, data: bytes) -> None:
        """Replace the encoded plan."""
        ...

    def drop_cleanup(self) -> None:
        """Delete the plan."""
        ...

    def written_at(self, round_number: int) -> Sequence[float]:
        """Return the Unix times at which a round's record and snapshot were written, as far as they are known."""
        ...

    async def save_residual(self, parts: Iterable[Buffer]) -> None:
        """Replace the saved residual with the concatenation of these parts. Each is valid only until the next."""
        ...

    def load_residual(self, offset: int, length: int) -> bytes | None:
        """Return up to `length` bytes of the saved residual."""
        ...

    def drop_residual(self) -> None:
        """Delete the saved residual, because it is stale or was made from withdrawn data."""
        ...

    async def save_spent(self, round_number: int) -> None:
        """Save the round in which this peer is about to reveal its self-mask, which makes a secure sum readable.

        Its update must then enter no other sum, even after a crash (swarm.reduce.secure).
        """
        ...

    def load_spent(self) -> int:
        """Return the round that `save_spent` saved last, or 0 if there was none."""
        ...

    def load_convictions(self) -> bytes | None:
        """Return the encoded statements of the owners whose means were provably wrong."""
        ...

    async def save_convictions(self, data: bytes) -> None:
        """Replace the encoded statements of those owners."""
        ...

    async def save_evidence(self, name: str, data: bytes) -> None:
        """Save the proof of a participant's fault, and remove the oldest ones if there are too many.

        The name has only letters, digits, hyphens and underscores. Evidence from `save_halt` is neither removed nor
        replaced.
        """
        ...

    def evidence_names(self) -> Sequence[str]:
        """Return the names of all evidence, oldest first."""
        ...

    def load_evidence(self, name: str) -> bytes | None:
        """Return the evidence with this name."""
        ...

    async def save_halt(self, name: str, evidence: bytes, marker: bytes) -> None:
        """Save evidence for good, and then the marker that it has halted this peer (swarm.round.monitoring.halting)."""
        ...

    def load_halt_markers(self) -> Mapping[str, bytes]:
        """Return all markers by the name of their evidence, which the operator may have moved away."""
        ...


class DiskStore:
    """A `Store` in a state folder, which is created if necessary. Each disk error is a StateError that names the file.

    Args:
        folder: The state folder.
        kept_snapshots: The number of recent snapshots to keep.
        archive: Keep the initial state and the results of all rounds, so that the whole run can be replayed.
        read_only: Neither create nor clean up the folder, because its peer may be running.
        chunks: Where the large vectors are held. By default, in memory.
    """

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
        assert kept_snapshots >= 1, kept_snapshots
        self.folder = folder
        self.chunks = ChunkStores() if chunks is None else chunks
        self.deferred = DeferredWrites()
        self.kept_rounds = KEPT_ROUNDS
        self.kept_snapshots = kept_snapshots
        self.pinned: dict[str, tuple[range, ...]] = {}
        self._archive = archive
        self._evidence = EvidenceFolder(folder)
        self._records_lock = threading.Lock()
        """Keeps writes of records from overlapping, since the thread of a cancelled write keeps running."""
        if not read_only:
            with disk_errors(folder, "use the state folder"):
                self._prepare_folder()

    def _prepare_folder(self) -> None:
        """Create the subfolders, and remove the files that a crash has left half written."""
        (self.folder / "records").mkdir(parents=True, exist_ok=True)
        for name in ("governance", "results", "snapshots"):
            (self.folder / name).mkdir(exist_ok=True)
            remove_half_written(self.folder / name)
        remove_half_written(self.folder)

        # There are too many records to list, and only the batch after the last one can be half written.
        last = last_round(lambda number: self._record_path(number).exists())
        for number in range(last + 1, last + 1 + RECORDS_AT_ONCE):
            remove_file(half_written(self._record_path(number)), missing_ok=True)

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
            paths = [path for path in paths if path.name != LOG_NAME and path.stat().st_size <= MAX_DOCUMENT_BYTES]
        contents = [read_file(path) for path in paths]
        return [data for data in contents if data is not None]

    async def save_document(self, name: str, data: bytes) -> None:
        await write_file(self.folder / "governance" / name, [data])

    def drop_document(self, data: bytes) -> None:
        folder = self.folder / "governance"
        with disk_errors(folder):
            for path in folder.iterdir():
                if path.is_file() and path.stat().st_size == len(data) and path.read_bytes() == data:
                    remove_file(path)

    def load_log(self) -> bytes | None:
        return read_file(self.folder / "governance" / LOG_NAME)

    async def save_log(self, data: bytes) -> None:
        await write_file(self.folder / "governance" / LOG_NAME, [data])

    def load_record(self, round_number: int) -> bytes | None:
        return read_file(self._record_path(round_number))

    async def save_record(self, round_number: int, data: bytes) -> None:
        await self.save_records(round_number, [data])

    async def save_records(self, first: int, records: Sequence[bytes]) -> None:
        def write() -> None:
            with self._records_lock:
                replace_files({self._record_path(number): data for number, data in enumerate(records, first)})

        await asyncio.to_thread(write)

    def set_aside_record(self, round_number: int) -> None:
        _set_aside(self._record_path(round_number))

    def load_aside_records(self) -> Iterable[bytes]:
        with disk_errors(self.folder / "records"):
            paths = sorted((self.folder / "records").glob(f"*{_ASIDE_SUFFIX}"))
        return (read_file(path) or b"" for path in paths)

    async def save_results(self, round_number: int, digest: bytes, results: Sequence[Buffer]) -> None:
        await write_file(self._results_path(round_number, digest), results)
        await asyncio.to_thread(self._remove_old_results, round_number)  # removing gigabytes takes a while too

    def stage_results(self, round_number: int) -> StagedResults:
        path_of = partial(self._results_path, round_number)
        return ResultsInFile(path_of, on_saved=partial(self._remove_old_results, round_number))

    def _remove_old_results(self, round_number: int) -> None:
        if self._archive:
            return
        # Names begin with the zero-padded round, so they compare like rounds.
        oldest_name = _round_name(oldest_kept(round_number, self.kept_rounds, self.snapshots()))
        # Results far in the future belong to a chain that this peer has abandoned.
        abandoned_name = _round_name(round_number + self.kept_rounds + 1)
        pinned_names = {_round_name(number) for rounds in pinned_ranges(self) for number in rounds[1:]}
        with disk_errors(self.folder / "results"):
            for path in (self.folder / "results").iterdir():
                is_too_old = path.name < oldest_name and path.name.partition("-")[0] not in pinned_names
                if is_too_old or path.name > abandoned_name:
                    prune_file(path)

    def load_result(self, round_number: int, digest: bytes, offset: int, length: int) -> bytes | None:
        try:
            with self._results_path(round_number, digest).open("rb") as file:
                file.seek(offset)
                data = file.read(length)
        except OSError:
            return None
        return data if len(data) == length else None

    def map_results(self, round_number: int, digest: bytes) -> Buffer | None:
        try:
            return map_file(self._results_path(round_number, digest))
        except StateError:
            return None

    async def save_snapshot(self, round_number: int, vectors: Sequence[Readable]) -> None:
        path = self._snapshot_path(round_number)
        require_free_space(path, bytes_of(vectors))
        await write_file(path, snapshot_parts(vectors))
        await asyncio.to_thread(self._remove_old_snapshots, round_number)

    async def move_in_snapshot(self, round_number: int, path: Path) -> None:
        """Like `save_snapshot`, but move a finished file in the format of `open_snapshot` from the same disk."""
        await asyncio.to_thread(move_file, path, self._snapshot_path(round_number))
        await asyncio.to_thread(self._remove_old_snapshots, round_number)

    def _remove_old_snapshots(self, saved_round: int) -> None:
        with disk_errors(self.folder / "snapshots"):
            for old_round in self.snapshots()[self.kept_snapshots :]:
                is_kept_initial_state = old_round == 0 and (self._archive or self.keeps_initial_state)
                if old_round != saved_round and not is_kept_initial_state and not is_pinned(self, old_round):
                    prune_file(self._snapshot_path(old_round))

    def snapshots(self) -> Sequence[int]:
        return snapshot_rounds(self.folder)

    def load_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        return open_snapshot(self._snapshot_path(round_number))

    async def fetch_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        return await asyncio.to_thread(self.load_snapshot, round_number)

    def set_aside_snapshot(self, round_number: int) -> None:
        _set_aside(self._snapshot_path(round_number))
        _remove_old_aside(self.folder / "snapshots", KEPT_ASIDE)

    async def remove_snapshot(self, round_number: int) -> None:
        path = self._snapshot_path(round_number)
        with disk_errors(path):
            await asyncio.to_thread(remove_file, path, missing_ok=True)

    def remove_aside(self) -> None:
        _remove_old_aside(self.folder / "snapshots", 0)

    def abandoned_files(self, fork_round: int) -> Sequence[str]:
        with disk_errors(self.folder):
            paths = _aside_snapshots(self.folder / "snapshots")
            for number in self.snapshots():
                if number > fork_round:
                    paths.append(_aside_path(self._snapshot_path(number)))
            for path in (self.folder / "results").iterdir():
                round_name = path.name.partition("-")[0]
                if round_name.isdecimal() and int(round_name) > fork_round:
                    paths.append(path)
        names = [path.relative_to(self.folder).as_posix() for path in paths]
        if self._record_path(fork_round + 1).exists():
            names += _OPTIMIZER_FILES
        return names

    async def remove_abandoned(self, name: str) -> None:
        await asyncio.to_thread(self._remove_abandoned, name)

    def _remove_abandoned(self, name: str) -> None:
        # The name has been stored in between, and a wrong one must not cost a file that the peer needs.
        if name not in _OPTIMIZER_FILES and not _ABANDONED_NAME.fullmatch(name):
            raise StateError(f"{name!r} is no file of an abandoned chain: delete {self.folder / _CLEANUP_FILE}")
        path = self.folder / name
        with disk_errors(path, "delete"):
            # A sandboxed script may have put a link among the optimizer's files, which must not be followed.
            if path.is_dir() and not path.is_symlink():
                remove_tree(path)
            else:
                remove_file(path, missing_ok=True)  # pruning would silently skip a file that another program holds

    def load_cleanup(self) -> bytes | None:
        return read_file(self.folder / _CLEANUP_FILE)

    async def save_cleanup(self, data: bytes) -> None:
        await write_file(self.folder / _CLEANUP_FILE, [data])

    def drop_cleanup(self) -> None:
        with disk_errors(self.folder / _CLEANUP_FILE):
            remove_file(self.folder / _CLEANUP_FILE, missing_ok=True)

    def written_at(self, round_number: int) -> Sequence[float]:
        times: list[float] = []
        for path in (self._record_path(round_number), self._snapshot_path(round_number)):
            with suppress(OSError):
                times.append(path.stat().st_mtime)
        return times

    async def save_residual(self, parts: Iterable[Buffer]) -> None:
        # Only the file's owner may read it, because unlike a base, the residual comes from this peer's data alone.
        await write_file(self.folder / "residual", parts, mode=_OWNER_ONLY)

    def load_residual(self, offset: int, length: int) -> bytes | None:
        path = self.folder / "residual"
        with disk_errors(path), suppress(FileNotFoundError), open_removable(path) as file:
            file.seek(offset)
            return file.read(length)
        return None

    def drop_residual(self) -> None:
        with disk_errors(self.folder / "residual"):
            remove_file(self.folder / "residual", missing_ok=True)

    async def save_spent(self, round_number: int) -> None:
        await write_file(self.folder / "spent", [str(round_number).encode()])

    def load_spent(self) -> int:
        data = read_file(self.folder / "spent")
        if not data:
            return 0
        if not data.isdigit():
            raise StateError(f"{self.folder / 'spent'} is corrupted: it says which update may not be sent again")
        return int(data)

    def load_convictions(self) -> bytes | None:
        return read_file(self.folder / "convictions")

    async def save_convictions(self, data: bytes) -> None:
        await write_file(self.folder / "convictions", [data])

    async def save_evidence(self, name: str, data: bytes) -> None:
        await asyncio.to_thread(self._evidence.save, name, data)

    def evidence_names(self) -> Sequence[str]:
        return self._evidence.names()

    def load_evidence(self, name: str) -> bytes | None:
        return self._evidence.load(name)

    async def save_halt(self, name: str, evidence: bytes, marker: bytes) -> None:
        await asyncio.to_thread(self._evidence.save_with_marker, name, evidence, marker)

    def load_halt_markers(self) -> Mapping[str, bytes]:
        return self._evidence.markers()

    def _record_path(self, round_number: int) -> Path:
        return self.folder / "records" / _round_name(round_number)

    def _results_path(self, round_number: int, digest: bytes) -> Path:
        return self.folder / "results" / f"{_round_name(round_number)}-{digest.hex()[:32]}"

    def _snapshot_path(self, round_number: int) -> Path:
        return snapshot_path(self.folder, round_number)


def pinned_ranges(store: Store) -> list[range]:
    """Return the ranges of `Store.pinned`, whatever their purpose."""
    by_purpose = store.pinned.copy()  # old files are removed in a thread, while the pins may change
    return [rounds for ranges in by_purpose.values() for rounds in ranges]


def is_pinned(store: Store, snapshot_round: int) -> bool:
    """Return whether a snapshot has to remain because of `Store.pinned`."""
    return any(rounds.start == snapshot_round for rounds in pinned_ranges(store))


def open_snapshot(path: Path) -> tuple[Readable, ...] | None:
    """Open the base and the outer optimizer's vectors in a snapshot file. Return None if it is missing or malformed."""
    try:
        tensors = open_vectors(path)
        return tuple(tensors[_vector_name(number)] for number in range(len(tensors)))
    except OSError, ValueError, KeyError:
        return None


def snapshot_path(folder: Path, round_number: int) -> Path:
    """Return the file of a round's snapshot in a state folder."""
    return folder / "snapshots" / _round_name(round_number)


def snapshot_parts(vectors: Sequence[Readable]) -> Iterator[Buffer]:
    """Yield the bytes of a snapshot file. The vectors must not change until the last part has been consumed."""
    return safetensors_parts({_vector_name(number): vector for number, vector in enumerate(vectors)})


def snapshot_header(elements: int, dtypes: Sequence[DType]) -> bytes:
    """Return the bytes that precede the vectors in a snapshot file."""
    return safetensors_header({_vector_name(number): (elements, dtype) for number, dtype in enumerate(dtypes)})


def snapshot_rounds(folder: Path) -> Sequence[int]:
    """Return the rounds that have a snapshot in a state folder, newest first. A disk error raises StateError."""
    return _list_rounds(folder / "snapshots")


def result_rounds(folder: Path) -> Sequence[int]:
    """Return the rounds that have results in a state folder, newest first. A disk error raises StateError."""
    return _list_rounds(folder / "results")


def _list_rounds(folder: Path) -> Sequence[int]:
    with disk_errors(folder):
        if not folder.exists():
            return []
        prefixes = [path.name.partition("-")[0] for path in folder.iterdir() if path.suffix != ".new"]
    return sorted({int(prefix) for prefix in prefixes if prefix.isdecimal()}, reverse=True)


def oldest_kept(round_number: int, kept_rounds: int, snapshots: Sequence[int]) -> int:
    """Return the first round whose results must remain once those of `round_number` are saved.

    Other peers may ask for the last `kept_rounds`. A restart also needs all results since the newest of `snapshots`,
    which is old if the disk was full. If every disk were full and those were gone, no peer could restore the state.
    """
    newest_snapshot = snapshots[0] if snapshots else round_number
    return min(round_number - kept_rounds, newest_snapshot + 1)


def _round_name(round_number: int) -> str:
    return f"{max(round_number, 0):09d}"


def _vector_name(number: int) -> str:
    return "base" if number == 0 else f"outer.{number - 1}"


def _set_aside(path: Path) -> None:
    with disk_errors(path):
        if path.exists():
            rename_path(path, _aside_path(path))


def _aside_path(path: Path) -> Path:
    return path.with_name(f"{path.name}{_ASIDE_SUFFIX}")


def _aside_snapshots(folder: Path) -> list[Path]:
    return [path for path in folder.glob(f"*{_ASIDE_SUFFIX}") if path.stem.isdecimal()]


def _remove_old_aside(folder: Path, kept_count: int) -> None:
    """Delete the set-aside snapshots in a folder, except for the `kept_count` that were written last."""
    with disk_errors(folder):
        paths = _aside_snapshots(folder)
        paths.sort(key=lambda path: (path.stat().st_mtime, path.name), reverse=True)
        for path in paths[kept_count:]:
            prune_file(path)

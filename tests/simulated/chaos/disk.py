"""A simulated machine's disk. Its writes take time, and it keeps a journal of them for the checks in `invariants.py`.

`Disk` outlives processes. `Mount` is one process's handle on it: once `die` was called, nothing that is left of the
process reaches the disk any more, as after SIGKILL.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import msgspec

from swarm.round.votes.acceptor import AcceptorState
from swarm.storage.deferred_writes import DeferredWrites
from swarm.storage.memory_store import MemoryStore
from swarm.storage.staged_results import ResultsInMemory, StagedResults
from swarm.vector.grid import Readable
from tests.simulated.chaos.strict_chunk_stores import StrictStores


@dataclass
class Disk:
    """The files that survive a process, and a journal of what was ever written to them."""

    files: MemoryStore = field(default_factory=MemoryStore)
    promises: list[AcceptorState] = field(default_factory=list[AcceptorState])
    """Every state of the acceptor (the peer's Paxos promise and vote) that was ever written, in order."""
    results: dict[bytes, tuple[bytes, ...]] = field(default_factory=dict[bytes, tuple[bytes, ...]])
    """Every set of results that was ever written, by value digest; `files` forgets old ones."""
    records: list[bytes] = field(default_factory=list[bytes])
    """Every record that was ever written; a rollback takes some out of `files`."""


class Mount:
    """One process's `swarm.storage.store.Store`, which forwards to the files of a `Disk`.

    Each write takes `write_s()` seconds. `on_write` is called before and after it, so that a test can kill the peer at
    either moment.
    """

    keeps_residual = True

    def __init__(self, disk: Disk, write_s: Callable[[], float], on_write: Callable[[], None]) -> None:
        self.chunks = StrictStores()
        self.deferred = DeferredWrites()
        self.pinned = disk.files.pinned
        self._disk = disk
        self._write_s = write_s
        self._on_write = on_write
        self._is_dead = False
        self.bytes_per_s = math.inf
        """The rate at which results and snapshots are written, on top of the time that any write takes."""

    @property
    def kept_rounds(self) -> int:
        return self._disk.files.kept_rounds

    @kept_rounds.setter
    def kept_rounds(self, count: int) -> None:
        self._disk.files.kept_rounds = count

    @property
    def kept_snapshots(self) -> int:
        return self._disk.files.kept_snapshots

    @kept_snapshots.setter
    def kept_snapshots(self, count: int) -> None:
        self._disk.files.kept_snapshots = count

    def die(self) -> None:
        """Make all further writes, and those under way, raise CancelledError."""
        self._is_dead = True

    def load_acceptor(self) -> bytes | None:
        return self._disk.files.load_acceptor()

    async def save_acceptor(self, data: bytes) -> None:
        await self._begin_write()
        self._disk.promises.append(msgspec.msgpack.decode(data, type=AcceptorState))
        await self._disk.files.save_acceptor(data)
        self._end_write()

    def load_restarts(self) -> bytes | None:
        return self._disk.files.load_restarts()

    async def save_restarts(self, data: bytes) -> None:
        await self._begin_write()
        await self._disk.files.save_restarts(data)
        self._end_write()

    def load_documents(self) -> Sequence[bytes]:
        return self._disk.files.load_documents()

    def drop_document(self, data: bytes) -> None:
        self._disk.files.drop_document(data)

    async def save_document(self, name: str, data: bytes) -> None:
        await self._begin_write()
        await self._disk.files.save_document(name, data)
        self._end_write()

    def load_log(self) -> bytes | None:
        return self._disk.files.load_log()

    async def save_log(self, data: bytes) -> None:
        await self._begin_write()
        await self._disk.files.save_log(data)
        self._end_write()

    def load_record(self, round_number: int) -> bytes | None:
        return self._disk.files.load_record(round_number)

    async def save_record(self, round_number: int, data: bytes) -> None:
        await self._begin_write()
        self._disk.records.append(data)
        await self._disk.files.save_record(round_number, data)
        self._end_write()

    async def save_records(self, first: int, records: Sequence[bytes]) -> None:
        for number, data in enumerate(records, first):
            await self.save_record(number, data)

    async def save_results(self, round_number: int, digest: bytes, results: Sequence[bytes]) -> None:
        await self._begin_write(sum(map(len, results)))
        self._disk.results[digest] = tuple(results)
        await self._disk.files.save_results(round_number, digest, results)
        self._end_write()

    def stage_results(self, round_number: int) -> StagedResults:
        return ResultsInMemory(partial(self.save_results, round_number))

    def load_result(self, round_number: int, digest: bytes, offset: int, length: int) -> bytes | None:
        return self._disk.files.load_result(round_number, digest, offset, length)

    def map_results(self, round_number: int, digest: bytes) -> bytes | None:
        return self._disk.files.map_results(round_number, digest)

    async def save_snapshot(self, round_number: int, vectors: Sequence[Readable]) -> None:
        await self._begin_write(sum(4 * vector_N.size for vector_N in vectors))
        await self._disk.files.save_snapshot(round_number, vectors)
        self._end_write()

    def snapshots(self) -> Sequence[int]:
        return self._disk.files.snapshots()

    def load_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        return self._disk.files.load_snapshot(round_number)

    async def fetch_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        return self.load_snapshot(round_number)

    async def remove_snapshot(self, round_number: int) -> None:
        await self._begin_write()
        await self._disk.files.remove_snapshot(round_number)
        self._end_write()

    async def save_residual(self, parts: Iterable[bytes]) -> None:
        await self._begin_write()
        await self._disk.files.save_residual(parts)
        self._end_write()

    def load_residual(self, offset: int, length: int) -> bytes | None:
        return self._disk.files.load_residual(offset, length)

    def drop_residual(self) -> None:
        self._disk.files.drop_residual()

    async def save_spent(self, round_number: int) -> None:
        await self._begin_write()
        await self._disk.files.save_spent(round_number)
        self._end_write()

    def load_spent(self) -> int:
        return self._disk.files.load_spent()

    def load_convictions(self) -> bytes | None:
        return self._disk.files.load_convictions()

    async def save_convictions(self, data: bytes) -> None:
        await self._begin_write()
        await self._disk.files.save_convictions(data)
        self._end_write()

    async def save_evidence(self, name: str, data: bytes) -> None:
        await self._begin_write(len(data))
        await self._disk.files.save_evidence(name, data)
        self._end_write()

    def evidence_names(self) -> Sequence[str]:
        return self._disk.files.evidence_names()

    def load_evidence(self, name: str) -> bytes | None:
        return self._disk.files.load_evidence(name)

    async def save_halt(self, name: str, evidence: bytes, marker: bytes) -> None:
        await self._begin_write(len(evidence))
        await self._disk.files.save_halt(name, evidence, marker)
        self._end_write()

    def load_halt_markers(self) -> Mapping[str, bytes]:
        return self._disk.files.load_halt_markers()

    def set_aside_snapshot(self, round_number: int) -> None:
        self._write_now(lambda: self._disk.files.set_aside_snapshot(round_number))

    def abandoned_files(self, fork_round: int) -> Sequence[str]:
        return self._disk.files.abandoned_files(fork_round)

    async def remove_abandoned(self, name: str) -> None:
        await self._begin_write()
        await self._disk.files.remove_abandoned(name)
        self._end_write()

    def load_cleanup(self) -> bytes | None:
        return self._disk.files.load_cleanup()

    async def save_cleanup(self, data: bytes) -> None:
        await self._begin_write()
        await self._disk.files.save_cleanup(data)
        self._end_write()

    def drop_cleanup(self) -> None:
        self._write_now(self._disk.files.drop_cleanup)

    def written_at(self, round_number: int) -> Sequence[float]:
        return self._disk.files.written_at(round_number)

    def set_aside_record(self, round_number: int) -> None:
        self._write_now(lambda: self._disk.files.set_aside_record(round_number))

    def load_aside_records(self) -> Iterable[bytes]:
        return ()

    def _write_now(self, write: Callable[[], None]) -> None:
        self._on_write()
        self._stop_if_dead()
        write()
        self._end_write()

    async def _begin_write(self, size_bytes: int = 0) -> None:
        self._on_write()
        self._stop_if_dead()
        await asyncio.sleep(self._write_s() + size_bytes / self.bytes_per_s)
        self._stop_if_dead()

    def _end_write(self) -> None:
        self._on_write()
        self._stop_if_dead()

    def _stop_if_dead(self) -> None:
        if self._is_dead:
            raise asyncio.CancelledError

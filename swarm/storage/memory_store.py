"""Implements `Store` in memory, for simulations and for programs that keep no state. `store.py` documents it."""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import numpy as np

from swarm.chain.run import KEPT_ROUNDS
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.deferred_writes import DeferredWrites
from swarm.storage.evidence_folder import check_evidence_name, evidence_to_evict
from swarm.storage.staged_results import ResultsInMemory, StagedResults
from swarm.storage.store import KEPT_SNAPSHOTS, is_pinned, oldest_kept, pinned_ranges
from swarm.vector.grid import Buffer, Readable


class MemoryStore:
    """A `Store` without files. It survives the crash of a simulated peer, because the test holds on to it."""

    keeps_residual = True
    keeps_initial_state = False

    def __init__(self) -> None:
        self.chunks = ChunkStores()
        self.deferred = DeferredWrites()
        self.kept_rounds = KEPT_ROUNDS
        self.kept_snapshots = KEPT_SNAPSHOTS
        self.pinned: dict[str, tuple[range, ...]] = {}
        self._residual: bytes | None = None
        self._spent = 0
        self._acceptor: bytes | None = None
        self._restarts: bytes | None = None
        self._cleanup: bytes | None = None
        self._documents: dict[str, bytes] = {}
        self._log: bytes | None = None
        self._records: dict[int, bytes] = {}
        self._results: dict[tuple[int, bytes], bytes] = {}
        self._snapshots: dict[int, tuple[Readable, ...]] = {}
        self._convictions: bytes | None = None
        self._evidence: dict[str, bytes] = {}
        self._halt_markers: dict[str, bytes] = {}

    def load_acceptor(self) -> bytes | None:
        return self._acceptor

    async def save_acceptor(self, data: bytes) -> None:
        self._acceptor = data

    def load_restarts(self) -> bytes | None:
        return self._restarts

    async def save_restarts(self, data: bytes) -> None:
        self._restarts = data

    def load_documents(self) -> Sequence[bytes]:
        return list(self._documents.values())

    async def save_document(self, name: str, data: bytes) -> None:
        self._documents[name] = data

    def drop_document(self, data: bytes) -> None:
        self._documents = {name: document for name, document in self._documents.items() if document != data}

    def load_log(self) -> bytes | None:
        return self._log

    async def save_log(self, data: bytes) -> None:
        self._log = data

    def load_record(self, round_number: int) -> bytes | None:
        return self._records.get(round_number)

    async def save_record(self, round_number: int, data: bytes) -> None:
        self._records[round_number] = data

    async def save_records(self, first: int, records: Sequence[bytes]) -> None:
        for number, data in enumerate(records, first):
            await self.save_record(number, data)

    async def save_results(self, round_number: int, digest: bytes, results: Sequence[Buffer]) -> None:
        self._results[round_number, digest] = b"".join(results)
        oldest = oldest_kept(round_number, self.kept_rounds, self.snapshots())
        for saved_round, saved_digest in list(self._results):
            if saved_round < oldest and not any(saved_round in rounds[1:] for rounds in pinned_ranges(self)):
                del self._results[saved_round, saved_digest]

    def stage_results(self, round_number: int) -> StagedResults:
        return ResultsInMemory(partial(self.save_results, round_number))

    def load_result(self, round_number: int, digest: bytes, offset: int, length: int) -> bytes | None:
        data = self._results.get((round_number, digest))
        return None if data is None else data[offset : offset + length]

    def map_results(self, round_number: int, digest: bytes) -> Buffer | None:
        return self._results.get((round_number, digest))

    async def save_snapshot(self, round_number: int, vectors: Sequence[Readable]) -> None:
        self._snapshots[round_number] = tuple(np.array(vector_N[:]) for vector_N in vectors)
        for old_round in self.snapshots()[self.kept_snapshots :]:
            is_kept_initial_state = old_round == 0 and self.keeps_initial_state
            if old_round != round_number and not is_kept_initial_state and not is_pinned(self, old_round):
                del self._snapshots[old_round]

    def snapshots(self) -> Sequence[int]:
        return sorted(self._snapshots, reverse=True)

    def load_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        return self._snapshots.get(round_number)

    async def fetch_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        return self.load_snapshot(round_number)

    def set_aside_snapshot(self, round_number: int) -> None:
        self._snapshots.pop(round_number, None)

    async def remove_snapshot(self, round_number: int) -> None:
        self._snapshots.pop(round_number, None)

    def remove_aside(self) -> None:
        """Do nothing, because this store drops snapshots instead of setting them aside."""

    def abandoned_files(self, fork_round: int) -> Sequence[str]:
        return [f"{number}-{digest.hex()}" for number, digest in self._results if number > fork_round]

    async def remove_abandoned(self, name: str) -> None:
        number, digest = name.split("-")
        self._results.pop((int(number), bytes.fromhex(digest)), None)

    def load_cleanup(self) -> bytes | None:
        return self._cleanup

    async def save_cleanup(self, data: bytes) -> None:
        self._cleanup = data

    def drop_cleanup(self) -> None:
        self._cleanup = None

    def written_at(self, round_number: int) -> Sequence[float]:
        return ()

    def set_aside_record(self, round_number: int) -> None:
        self._records.pop(round_number, None)

    def load_aside_records(self) -> Iterable[bytes]:
        return ()

    async def save_residual(self, parts: Iterable[Buffer]) -> None:
        self._residual = b"".join(bytes(part) for part in parts)

    def load_residual(self, offset: int, length: int) -> bytes | None:
        return None if self._residual is None else self._residual[offset : offset + length]

    def drop_residual(self) -> None:
        self._residual = None

    async def save_spent(self, round_number: int) -> None:
        self._spent = round_number

    def load_spent(self) -> int:
        return self._spent

    def load_convictions(self) -> bytes | None:
        return self._convictions

    async def save_convictions(self, data: bytes) -> None:
        self._convictions = data

    async def save_evidence(self, name: str, data: bytes) -> None:
        check_evidence_name(name)
        if name in self._halt_markers:
            return
        self._evidence.pop(name, None)  # so that it becomes the newest
        self._evidence[name] = data
        sizes_bytes = {other: len(kept) for other, kept in self._evidence.items() if other not in self._halt_markers}
        for evicted in evidence_to_evict(sizes_bytes):
            del self._evidence[evicted]

    def evidence_names(self) -> Sequence[str]:
        return list(self._evidence)

    def load_evidence(self, name: str) -> bytes | None:
        return self._evidence.get(name)

    def remove_evidence(self, name: str) -> None:
        """Remove evidence but not its marker, as an operator does by moving its file away."""
        del self._evidence[name]

    async def save_halt(self, name: str, evidence: bytes, marker: bytes) -> None:
        check_evidence_name(name)
        self._evidence[name] = evidence
        self._halt_markers[name] = marker

    def load_halt_markers(self) -> Mapping[str, bytes]:
        return dict(self._halt_markers)

"""A simulated machine's disk: reads and writes take the time of their real size, and written bytes are counted.

The simulation holds only a small copy of the model, so sizes are scaled up to the real ones. The trainer's files, a
download's file and vectors that a PC keeps in files are counted, but take no time. `usage.py` counts the ledger.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Sequence

from benchmarks.home.scale import Scale
from peers.machine.daily import PAGE_BYTES
from peers.machine.needs import needs_of
from peers.machine.trainer_memory import TrainerSetup, inner_state_bytes
from swarm.chain.position import last_round
from swarm.clock import monotonic_s
from swarm.storage import write_budget
from swarm.storage.memory_store import MemoryStore
from swarm.storage.save_schedule import SaveSchedule
from swarm.sync.partial import DownloadStore, PartialState
from swarm.vector.grid import Buffer, Readable, bytes_of

_SYNC_S = 0.01
PC = TrainerSetup(on_accelerator=True, device_bytes=12 * 2**30, memory_bytes=32 * 2**30)
"""The hardware that is assumed for every PC. It decides the memory mode, and which vectors are kept in files."""


class Disk(MemoryStore):
    """One machine's state folder, which outlives its processes. A write that is cancelled leaves nothing behind."""

    def __init__(self, scale: Scale, shared_records: dict[bytes, bytes], on_record: Callable[[int], None]) -> None:
        """Create an empty disk.

        Args:
            shared_records: The commit records on all disks, shared so that each is held in memory only once.
            on_record: Called with the round of each record that no disk had before.
        """
        super().__init__()
        self._scale = scale
        self._shared_records = shared_records
        self._on_record = on_record
        self.written_bytes = 0.0
        self.record_bytes = 0.0
        charter = scale.real.charter
        needs = needs_of(charter, PC)
        self._inner_bytes = inner_state_bytes(charter, PC, needs.memory_mode or "float32") * charter.model.parameters
        """The size of the inner optimizer's state, which the trainer saves from time to time."""
        self._round_written_bytes = needs.round_written_bytes
        """The bytes that an outer step writes, if the PC keeps its vectors in files."""
        self._state_file_bytes = scale.real.state_bytes if needs.placement.state == "files" else 0
        """The size of the files that hold the Shared Base and its outer state, or 0 if those fit into memory."""
        self._inner_saves: SaveSchedule | None = None
        self._inner_saved_s = -math.inf

    @property
    def has_state_in_files(self) -> bool:
        """Whether the PC lacks the memory for the Shared Base and its outer state."""
        return self._state_file_bytes > 0

    async def save_acceptor(self, data: bytes) -> None:
        # This is the node's Paxos state, which does not grow with the model.
        await self._write(len(data))
        await super().save_acceptor(data)

    async def save_record(self, round_number: int, data: bytes) -> None:
        real_bytes = len(data) + self._scale.extra_record_bytes
        await self._write(real_bytes)
        is_new = data not in self._shared_records
        await super().save_record(round_number, self._shared_records.setdefault(data, data))
        self.record_bytes += _in_pages(real_bytes)
        if is_new:
            self._on_record(round_number)

    async def save_results(self, round_number: int, digest: bytes, results: Sequence[Buffer]) -> None:
        await self._write(sum(map(len, results)) * self._scale.element_factor)
        self.written_bytes += self._round_written_bytes  # an outer step has led to these results' state
        await super().save_results(round_number, digest, results)

    async def save_snapshot(self, round_number: int, vectors: Sequence[Readable]) -> None:
        await self._write(bytes_of(vectors) * self._scale.element_factor)
        await super().save_snapshot(round_number, vectors)

    async def fetch_snapshot(self, round_number: int) -> tuple[Readable, ...] | None:
        vectors = await super().fetch_snapshot(round_number)
        await asyncio.sleep(self._scale.processing_time_s(bytes_of(vectors or ()) * self._scale.element_factor))
        if vectors is not None:
            # A PC with its state in files rewrites them for the checkpoint, and one fragment for each later round.
            replayed_rounds = last_round(lambda number: self.load_record(number) is not None) - round_number
            self.written_bytes += self._state_file_bytes * (1 + replayed_rounds / self._scale.run.fragments.count)
        return vectors

    async def save_residual(self, parts: Iterable[Buffer]) -> None:
        data = b"".join(parts)
        await self._write(len(data) * self._scale.element_factor)
        await super().save_residual([data])

    def count_downloads(self, partials: DownloadStore) -> None:
        """Patch a node's downloads so that they count their writes, twice if the PC also keeps its state in files."""
        copies = 2 if self.has_state_in_files else 1

        async def write(partial: PartialState, index: int, data: Buffer) -> None:
            self.written_bytes += len(data) * self._scale.element_factor * copies

        partials._write = write  # pyright: ignore[reportPrivateUsage]

    def start_trainer(self, *, has_own_text: bool) -> None:
        """Start the schedule by which a new trainer process saves its inner optimizer's state."""
        now_s = monotonic_s()
        # The simulation has shrunk the daily budget for writes, so the size must shrink too.
        shrunken_bytes = self._inner_bytes / self._scale.element_factor
        interval_s = write_budget.inner_state_interval_s(
            self._scale.run.charter, shrunken_bytes, has_own_text=has_own_text
        )
        self._inner_saves = SaveSchedule(interval_s, now_s, now_s - self._inner_saved_s)

    def save_inner_state_if_due(self, *, is_last: bool = False) -> None:
        """Count a save of the inner optimizer's state, if one is due."""
        now_s = monotonic_s()
        if self._inner_saves is not None and self._inner_saves.is_due(now_s, is_last=is_last):
            self._inner_saves.note_saved(now_s - self._scale.processing_time_s(self._inner_bytes), now_s)
            self._inner_saved_s = now_s
            self.written_bytes += self._inner_bytes

    def end_trainer(self) -> None:
        """Count a clean stop, at which the trainer saves its state and writes the Shared Base as a float32 model."""
        self.save_inner_state_if_due(is_last=True)
        self.written_bytes += 4 * self._scale.real.grid.elements

    async def _write(self, size_bytes: float) -> None:
        await asyncio.sleep(_SYNC_S + self._scale.processing_time_s(size_bytes))
        self.written_bytes += _in_pages(size_bytes)


def _in_pages(size_bytes: float) -> int:
    return math.ceil(size_bytes / PAGE_BYTES) * PAGE_BYTES

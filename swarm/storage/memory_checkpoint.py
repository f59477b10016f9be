"""Keeps a peer's last checkpoint in memory during a *short stop*, such as one for a game, so that no disk wears.

The memory is the one that the node has shared with its trainer, because the node's parent holds it too:

1. The parent announces a short stop in STATE/short-stop, and ends the trainer.
2. The node appends its state to that memory in the format of a snapshot, and reports `events.CheckpointKept`.
3. The parent gives the memory to the next node, or writes the checkpoint to the disk if none is to follow soon.

The next node verifies the state against its record. If the memory is lost, that costs as much as a crash.
"""

import mmap
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from swarm import events
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.platform.files import read_at, remove_file, resize_file, write_all
from swarm.platform.memory import drop_shared_pages
from swarm.storage.disk import disk_errors, replace_file, require_free_space
from swarm.storage.store import Store, is_pinned, snapshot_header, snapshot_parts, snapshot_path
from swarm.storage.tensors import FileVector
from swarm.vector.grid import Buffer, Readable

_SHORT_STOP_FILE = "short-stop"
"""This file has the number of bytes that a checkpoint may take in memory."""
_PIECE_BYTES = 4 * 1024 * 1024
_MEMORY = Path("the checkpoint in memory")
"""Stands for a file's name in error messages."""


def announce_short_stop(state: Path, room_bytes: int) -> None:
    """Tell the running node that its coming stop is a short one. If the disk is full, it stays an ordinary one."""
    with suppress(StateError):
        replace_file(state / _SHORT_STOP_FILE, [str(room_bytes).encode()])


class CheckpointMemory:
    """A node's side of short stops."""

    def __init__(self, state: Path, shared_fd: int) -> None:
        self._announcement = state / _SHORT_STOP_FILE
        self._fd = shared_fd
        self._inherited: tuple[int, Sequence[Readable]] | None = None
        with disk_errors(self._announcement):
            remove_file(self._announcement, missing_ok=True)  # It was meant for an earlier node.

    def read(self, run: Run, kept: events.CheckpointKept) -> None:
        """Move the last node's checkpoint into this process, and leave the memory empty for the trainer's vectors."""
        elements = run.fragments.whole.elements
        dtypes = run.outer_optimizer.dtypes
        offset = kept.offset_bytes + len(snapshot_header(elements, dtypes))
        vectors: list[Readable] = []
        with suppress(StateError, MemoryError):  # Other peers have the state too.
            for dtype in dtypes:
                vectors.append(FileVector(_MEMORY, self._fd, offset, elements, dtype)[:])
                offset += elements * dtype.itemsize
            self._inherited = (kept.round, vectors)
        resize_file(self._fd, 0)

    def take(self) -> tuple[int, Sequence[Readable]] | None:
        """Return the round and the unverified vectors that `read` has found, and forget them."""
        inherited = self._inherited
        self._inherited = None
        return inherited

    def room_bytes(self) -> int | None:
        """Return the memory that a checkpoint may take, or None if no short stop has been announced."""
        with suppress(OSError, ValueError):
            return int(self._announcement.read_bytes())
        return None

    def keep(self, round_number: int, vectors: Sequence[Readable], store: Store) -> events.CheckpointKept:
        """Append a state to the memory, and return the event for the parent. This blocks, and may raise StateError."""
        with disk_errors(_MEMORY, "write"):
            offset_bytes = os.fstat(self._fd).st_size
            end_bytes = offset_bytes
            for part in snapshot_parts(vectors):
                data = memoryview(part)
                write_all(self._fd, data, end_bytes)
                end_bytes += data.nbytes

        older = store.snapshots()[store.kept_snapshots - 1 :]
        replaces = tuple(number for number in older if number and not is_pinned(store, number))
        return events.CheckpointKept(round=round_number, offset_bytes=offset_bytes, replaces=replaces)


class KeptCheckpoint:
    """The parent's hold on a checkpoint in memory. It owns `fd` until a node's process or `save` takes it."""

    def __init__(self, event: events.CheckpointKept, shared_fd: int) -> None:
        self.event = event
        self.fd = os.dup(shared_fd)

    def free_the_rest(self) -> None:
        """Give the memory before the checkpoint back to the system. Its node must have ended."""
        size_bytes = self.event.offset_bytes - self.event.offset_bytes % mmap.ALLOCATIONGRANULARITY
        with suppress(OSError, ValueError), mmap.mmap(self.fd, size_bytes) as mapping:
            drop_shared_pages(mapping, 0, size_bytes)

    def save(self, state: Path) -> None:
        """Write the checkpoint to the state folder and free the memory, even if the disk raises StateError."""
        path = snapshot_path(state, self.event.round)
        try:
            end_bytes = os.fstat(self.fd).st_size
            require_free_space(path, end_bytes - self.event.offset_bytes)
            replace_file(path, self._pieces(range(self.event.offset_bytes, end_bytes, _PIECE_BYTES)))
        finally:
            os.close(self.fd)
        with disk_errors(path.parent):
            for number in self.event.replaces:
                remove_file(snapshot_path(state, number), missing_ok=True)

    def _pieces(self, offsets: Iterable[int]) -> Iterator[Buffer]:
        for offset in offsets:
            yield read_at(self.fd, _PIECE_BYTES, offset)

"""Extracts the text of the next documents on several cores, while the caller still takes the files one by one.

Each thread only serves a parser process, and records what that finds. The caller gets the text, the remarks and the
errors of a file when it asks for that file, so nothing depends on the number of cores.

Memory is bounded by the number of parser processes, by the few files that are read ahead, and by a limit on the text
that is kept for a second reading. A large mailbox may not fit into memory, so it is streamed when its turn comes.
"""

import os
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Self

from peers.data.gather import DataFile, Parts, advising_on_unreadable, parts_of
from peers.documents.reading import LIMITS, abandon_when, close_idle_processes
from peers.documents.remarks import Remarks, Unreadable
from swarm.errors import TapestryError
from swarm.node.lifecycle import cgroup
from swarm.platform.machine import allowed_cores, physical_memory_bytes
from swarm.sovereignty.files.formats import FileKind, format_of

_MAX_PROCESSES = 8
_FILES_PER_PROCESS = 4
"""More than one file waits for each process, so that a slow file does not leave the other cores idle."""
_MAX_MAILBOX_BYTES = 2**24
_MAX_KEPT_BYTES = 2**26


@dataclass
class _Reading:
    """Everything that happened while a file was read."""

    events: list[tuple[bytes, bool] | Unreadable] = field(default_factory=list[tuple[bytes, bool] | Unreadable])
    remarks: Remarks = field(default_factory=Remarks)
    error: TapestryError | None = None
    size_bytes: int = 0
    text_bytes: int = 0


def count_processes() -> int:
    """Return how many documents are parsed at once: one on each core, if each could use its whole limit on memory."""
    try:
        free_bytes = cgroup.memory().free_bytes()
    except OSError:
        free_bytes = physical_memory_bytes() // 2
    return max(1, min(allowed_cores(), free_bytes // LIMITS.memory_bytes, _MAX_PROCESSES))


class ReadAhead:
    """Reads files as `parts_of` does, but faster if they are asked for in the given order. Use it in a `with` block."""

    def __init__(self, files: Iterable[DataFile]) -> None:
        self._files = list(dict.fromkeys(filter(_is_worth_reading_ahead, files)))
        self._positions = {file: position for position, file in enumerate(self._files)}
        processes = count_processes() if self._files else 1
        self._window = processes * _FILES_PER_PROCESS
        self._is_closed = threading.Event()
        self._threads = ThreadPoolExecutor(processes, "read ahead", abandon_when, (self._is_closed,))
        self._pending: dict[DataFile, Future[_Reading]] = {}
        self._kept: dict[DataFile, _Reading] = {}
        """The first files, because packing reads a sample for a new tokenizer before it reads everything."""
        self._kept_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed.set()
        self._threads.shutdown(cancel_futures=True)
        close_idle_processes(keep=1)  # the training that follows needs their memory

    def __contains__(self, file: DataFile) -> bool:
        return file in self._positions

    def parts_of(
        self, file: DataFile, progress: Callable[[int], None] | None = None, remarks: Remarks | None = None
    ) -> Parts:
        """Yield a file's training text in parts. The arguments and errors are those of `gather.parts_of`."""
        if file not in self:
            yield from parts_of(file, progress, remarks)
            return

        reading = self._take(file)
        if remarks is None:
            remarks = Remarks()
        for remark, count in reading.remarks.counts_in(file.name).items():
            remarks.count(file.name, remark, count)
        for event in reading.events:
            if isinstance(event, Unreadable):
                with advising_on_unreadable():
                    remarks.on_unreadable(event)
            else:
                yield event
        if reading.error is not None:
            raise reading.error
        if progress is not None:
            progress(reading.size_bytes)

    def _take(self, file: DataFile) -> _Reading:
        """Move the window of files that are being read to this one, and wait for it."""
        position = self._positions[file]
        window = self._files[position : position + self._window]
        for skipped in self._pending.keys() - set(window):
            self._pending.pop(skipped).cancel()
        for upcoming in window:
            if upcoming not in self._pending and upcoming not in self._kept:
                self._pending[upcoming] = self._threads.submit(self._record, upcoming)
        if file in self._kept:
            return self._kept[file]

        reading = self._pending.pop(file).result()
        if self._kept_bytes + reading.text_bytes <= _MAX_KEPT_BYTES:
            self._kept[file] = reading
            self._kept_bytes += reading.text_bytes
        return reading

    def _record(self, file: DataFile) -> _Reading:
        reading = _Reading()
        reading.remarks.on_unreadable = reading.events.append
        read_sizes: list[int] = []
        try:
            for part, ends_document in parts_of(file, read_sizes.append, reading.remarks):
                reading.events.append((part, ends_document))
                reading.text_bytes += len(part)
        except TapestryError as error:
            reading.error = error
        reading.size_bytes = sum(read_sizes)
        return reading


def _is_worth_reading_ahead(file: DataFile) -> bool:
    """Return whether a file is a document on this machine whose text fits into memory."""
    file_format = format_of(file.name)
    if file_format is None or not file_format.is_document:
        return False
    with suppress(OSError):
        size_bytes = os.stat(file.path).st_size  # noqa: PTH116
        return file_format.kind is not FileKind.MAILBOX or (size_bytes <= _MAX_MAILBOX_BYTES and not file_format.packed)
    return False

"""Writes a file under a temporary name, which it keeps until it is complete and synced.

A large file bypasses the page cache where the system allows that (*direct I/O*). Results, residuals and checkpoints are
rarely read again, so caching them would only cost a copy into fresh pages, and displace the trainer's data. Direct I/O
needs aligned memory, so all parts pass through one buffer, and only whole blocks are written directly.
"""

import errno
import os
import threading
from collections.abc import Iterable
from contextlib import suppress
from itertools import count
from pathlib import Path

from swarm.platform.files import (
    open_descriptor,
    remove_file,
    rename_path,
    resize_file,
    set_direct_io,
    sync_path,
    write_all,
)
from swarm.platform.memory import map_private_pages

BUFFER_BYTES = 4 * 1024 * 1024
_BLOCK_BYTES = 64 * 1024
"""A multiple of the block sizes that direct I/O demands."""
_SYNC_EVERY_BYTES = 32 * 1024 * 1024
"""A large file in the page cache is synced whenever this many bytes have been written. Saving a Paxos vote has to wait
for all data that is not synced yet, so there must never be much of it."""
_LONG_COPY_BYTES = 256 * 1024
_ZEROS = bytes(64 * 1024)
_WRITES = count()
"""Numbers the temporary files of this process."""
_spare_buffers: list[memoryview] = []
"""The buffers of closed files. The kernel would have to clear the pages of a new one."""


class StagedFile:
    """A new file beside `path`. Call `write`, `sync` and `move_to` in this order, and `close` in any case.

    The methods block, and raise OSError. They may run in different threads, and `close` may come at any time.
    """

    def __init__(self, path: Path, mode: int = 0o644) -> None:
        # Every file has its own name, because the thread of a cancelled write keeps running beside the next one.
        self._temporary = path.with_name(f"{path.name}.{next(_WRITES)}.new")
        self._mode = mode
        self._lock = threading.Lock()
        self._descriptor: int | None = None
        self._is_direct = False
        self._is_closed = False
        self._buffer = _take_buffer()
        self._buffered_bytes = 0
        self._file_bytes = 0
        """The length of the file without the bytes in the buffer."""
        self._unsynced_bytes = 0

    def write(self, parts: Iterable[bytes | bytearray | memoryview]) -> None:
        """Append some bytes. Each part is copied before the next one is taken."""
        with self._lock:
            descriptor = self._open()
            for part in parts:
                if not len(part):
                    continue
                remaining = memoryview(part).cast("B")
                while remaining:
                    piece = remaining[: BUFFER_BYTES - self._buffered_bytes]
                    remaining = remaining[len(piece) :]
                    _copy(piece, self._buffer[self._buffered_bytes : self._buffered_bytes + len(piece)])
                    self._buffered_bytes += len(piece)
                    if self._buffered_bytes == BUFFER_BYTES:
                        self._write_full_buffer(descriptor)

    def sync(self) -> None:
        """Write the last bytes, and wait until the disk has the whole file."""
        with self._lock:
            descriptor = self._open()
            rest = self._buffer[: self._buffered_bytes]
            offset = self._file_bytes
            whole_blocks = rest[: len(rest) - len(rest) % _BLOCK_BYTES]
            if self._is_direct and self._write_directly(descriptor, whole_blocks, offset):
                rest = rest[len(whole_blocks) :]
                offset += len(whole_blocks)
                self._is_direct = set_direct_io(descriptor, is_direct=False)
            if rest:
                write_all(descriptor, rest, offset)
            os.fsync(descriptor)

    def move_to(self, path: Path) -> None:
        """Atomically and durably make the synced file the one at `path`, which is in the same folder."""
        with self._lock:
            self._check_open()
            self._close_descriptor()
            rename_path(self._temporary, path)
            sync_path(path.parent)

    def close(self) -> None:
        """Remove the file unless it has been moved, after waiting for a call that is in progress."""
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
            _spare_buffers.append(self._buffer)
            try:
                self._close_descriptor()
            finally:
                remove_file(self._temporary, missing_ok=True)

    def _check_open(self) -> None:
        if self._is_closed:
            raise OSError(errno.ECANCELED, os.strerror(errno.ECANCELED))

    def _open(self) -> int:
        self._check_open()
        if self._descriptor is None:
            self._descriptor = open_descriptor(self._temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, self._mode)
        return self._descriptor

    def _close_descriptor(self) -> None:
        descriptor = self._descriptor
        self._descriptor = None
        if descriptor is not None:
            os.close(descriptor)

    def _write_full_buffer(self, descriptor: int) -> None:
        offset = self._file_bytes
        self._file_bytes += BUFFER_BYTES
        self._buffered_bytes = 0
        if offset == 0:
            self._is_direct = set_direct_io(descriptor, is_direct=True)

        if _is_zeros(self._buffer):  # such as the outer optimizer's initial state, which becomes a hole
            resize_file(descriptor, self._file_bytes)
            return
        if self._is_direct and self._write_directly(descriptor, self._buffer, offset):
            return

        write_all(descriptor, self._buffer, offset)
        self._unsynced_bytes += BUFFER_BYTES
        if self._unsynced_bytes >= _SYNC_EVERY_BYTES:
            os.fsync(descriptor)
            self._unsynced_bytes = 0

    def _write_directly(self, descriptor: int, data: memoryview, offset: int) -> bool:
        """Write aligned data. Return False if the file system has accepted direct I/O, but cannot carry it out."""
        try:
            write_all(descriptor, data, offset)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            self._is_direct = set_direct_io(descriptor, is_direct=False)
            return False
        return True


def _take_buffer() -> memoryview:
    with suppress(IndexError):  # testing for an empty list first would race with other threads
        return _spare_buffers.pop()
    return memoryview(map_private_pages(BUFFER_BYTES))


def _copy(source: memoryview, target: memoryview) -> None:
    if len(source) < _LONG_COPY_BYTES:
        target[:] = source
        return
    # numpy releases the GIL. The source may be a mapped file, for whose disk all threads would otherwise have to wait.
    import numpy as np  # a command that writes only small files does not need it

    np.copyto(np.frombuffer(target, np.uint8), np.frombuffer(source, np.uint8))


def _is_zeros(buffer: memoryview) -> bool:
    # Bytes compare much faster than memoryviews do, and the first piece nearly always decides.
    starts = range(0, len(buffer), len(_ZEROS))
    return all(bytes(buffer[start : start + len(_ZEROS)]) == _ZEROS for start in starts)

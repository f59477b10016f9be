"""Presents many files as one long text, which can be read at any offset and is never held in memory.

The files are read instead of memory-mapped. A file that is cut short during training therefore causes an error that
names it, and not a signal that kills the process. This module knows nothing about formats: see `gather.py` for those.
"""

import os
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self

import numpy as np
from numpy.typing import NDArray

from swarm.errors import DataError
from swarm.platform.files import open_descriptor, read_at

_SAMPLE_BYTES = 4096
"""The number of bytes compared at each end of a file, to tell a rewritten file from one that only grew."""


class OpenFile:
    """An open file that detects being truncated or rewritten. Anything appended after opening is ignored."""

    def __init__(self, descriptor: int, name: str) -> None:
        """Take ownership of a descriptor, which is closed when this object is deleted. Raises OSError."""
        self._descriptor = descriptor
        self._name = name
        status = os.fstat(descriptor)
        self.size_bytes = status.st_size
        self._changed_ns = status.st_mtime_ns
        self._original_ends = self._read_ends()

    def __del__(self) -> None:
        os.close(self._descriptor)

    def read(self, start: int, size: int) -> bytes:
        """Return exactly `size` bytes from offset `start`. Raises DataError if the file was cut short or rewritten."""
        try:
            data = read_at(self._descriptor, size, start)
            while 0 < len(data) < size:
                more = read_at(self._descriptor, size - len(data), start + len(data))
                if not more:
                    break
                data += more
            changed_ns = os.fstat(self._descriptor).st_mtime_ns
            is_rewritten = changed_ns != self._changed_ns and self._read_ends() != self._original_ends
        except OSError as error:
            raise DataError(f"{self._name} cannot be read any more: {error.strerror}") from None

        if len(data) < size:
            raise DataError(f"{self._name} was cut short while the peer trained on it: start the peer again")
        if is_rewritten:
            raise DataError(f"{self._name} was rewritten while the peer trained on it: start the peer again")
        self._changed_ns = changed_ns
        return data

    def _read_ends(self) -> tuple[bytes, bytes]:
        """Return the first and the last bytes within the file's original size."""
        size = min(_SAMPLE_BYTES, self.size_bytes)
        return read_at(self._descriptor, size, 0), read_at(self._descriptor, size, self.size_bytes - size)


class Text:
    """The concatenation of D documents, which come from F data files."""

    def __init__(
        self, pieces: Sequence[OpenFile], document_ends_D: NDArray[np.int64], file_ends_F: NDArray[np.int64]
    ) -> None:
        """Join open files into one text.

        Args:
            pieces: the files that hold the text, in order. One of them may hold a copy of many data files.
            document_ends_D: the end of each document, in bytes from the text's beginning.
            file_ends_F: the end of each data file, likewise.
        """
        self._pieces = pieces
        self._piece_ends = np.cumsum([piece.size_bytes for piece in pieces], dtype=np.int64)
        self.document_ends_D = document_ends_D
        self.file_ends_F = file_ends_F

    @classmethod
    def of_files(cls, paths: Sequence[Path]) -> Self:
        """Open files of plain text, each of which is one document. Raises DataError."""
        pieces = [open_file(path, str(path)) for path in paths]
        ends = np.cumsum([piece.size_bytes for piece in pieces], dtype=np.int64)
        return cls(pieces, ends, ends)

    def __len__(self) -> int:
        return int(self._piece_ends[-1]) if len(self._piece_ends) else 0

    def read(self, start: int, size: int) -> bytes:
        """Return `size` bytes from `start`, or fewer at the text's end. Raises DataError if a file has changed."""
        end = min(start + size, len(self))
        parts: list[bytes] = []
        index = int(np.searchsorted(self._piece_ends, start, side="right"))
        while start < end:
            piece = self._pieces[index]
            piece_end = int(self._piece_ends[index])
            piece_start = piece_end - piece.size_bytes
            stop = min(end, piece_end)
            parts.append(piece.read(start - piece_start, stop - start))
            start = stop
            index += 1
        return b"".join(parts)

    def draw(self, random: np.random.Generator, size: int) -> bytes:
        """Return `size` bytes from a random offset."""
        return self.read(self.draw_offset(random, size), size)

    def draw_offset(self, random: np.random.Generator, size: int) -> int:
        """Return a random offset from which `size` bytes can be read."""
        # Do not change how the offset is drawn: resumed builds and stored benchmark results depend on it.
        return int(random.integers(len(self) - size + 1))


def open_file(path: Path, name: str) -> OpenFile:
    """Open a file, which error messages will call `name`. Raises DataError."""
    with read_errors(name):
        return OpenFile(open_descriptor(path, os.O_RDONLY), name)


@contextmanager
def read_errors(name: str | Path) -> Generator[None]:
    """Turn an OSError into a DataError that names the file."""
    try:
        yield
    except OSError as error:
        raise DataError(f"{name} cannot be read: {error.strerror or error}") from None

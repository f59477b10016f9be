"""Joins many texts into one long text, which is read piece by piece at any place and never held in memory.

Files are read and not memory-mapped. So a file that is cut short causes an error that names it, and no signal kills the
process. This module knows no formats.
"""

import os
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Self

import numpy as np
from numpy.typing import NDArray

from swarm.errors import DataError

_SAMPLE_BYTES = 4096
"""Bytes compared at both ends of a file, to tell a rewritten file from one that grew."""


class OpenFile:
    """An open file, as long as it was when it was opened."""

    def __init__(self, descriptor: int, name: str) -> None:
        """Takes the open file over, and closes it when the piece is deleted. Raises OSError."""
        self._descriptor = descriptor
        self._name = name
        status = os.fstat(descriptor)
        self.size_bytes = status.st_size
        self._changed_ns = status.st_mtime_ns
        self._sample = self._ends()

    def __del__(self) -> None:
        os.close(self._descriptor)

    def read(self, start: int, size: int) -> bytes:
        """Exactly these bytes. Raises DataError if the file was cut short or rewritten."""
        try:
            found = os.pread(self._descriptor, size, start)
            while 0 < len(found) < size:
                more = os.pread(self._descriptor, size - len(found), start + len(found))
                if not more:
                    break
                found += more
            changed_ns = os.fstat(self._descriptor).st_mtime_ns
            is_other = changed_ns != self._changed_ns and self._ends() != self._sample
        except OSError as error:
            raise DataError(f"{self._name} cannot be read any more: {error.strerror}") from None
        if len(found) < size:
            raise DataError(f"{self._name} was cut short while the peer trained on it: start the peer again")
        if is_other:
            raise DataError(f"{self._name} was rewritten while the peer trained on it: start the peer again")
        self._changed_ns = changed_ns
        return found

    def _ends(self) -> tuple[bytes, bytes]:
        size = min(_SAMPLE_BYTES, self.size_bytes)
        return os.pread(self._descriptor, size, 0), os.pread(self._descriptor, size, self.size_bytes - size)


class Text:
    """Documents one after another; D documents in F files."""

    def __init__(
        self, pieces: Sequence[OpenFile], document_ends_D: NDArray[np.int64], file_ends_F: NDArray[np.int64]
    ) -> None:
        """
        Args:
            pieces: the whole text, in order.
            document_ends_D: the end of each document, in bytes from the text's beginning.
            file_ends_F: the same for files.
        """
        self._pieces = pieces
        self._piece_ends = np.cumsum([piece.size_bytes for piece in pieces], dtype=np.int64)
        self.document_ends_D = document_ends_D
        self.file_ends_F = file_ends_F

    @classmethod
    def of_files(cls, paths: Sequence[Path]) -> Self:
        """Files of plain text, unchanged, one document each. Raises DataError."""
        pieces = [open_file(path, str(path)) for path in paths]
        ends = np.cumsum([piece.size_bytes for piece in pieces], dtype=np.int64)
        return cls(pieces, ends, ends)

    def __len__(self) -> int:
        return int(self._piece_ends[-1]) if len(self._piece_ends) else 0

    def read(self, start: int, size: int) -> bytes:
        """`size` bytes from `start` on; fewer only at the end of the text. Raises DataError if a file has changed."""
        end = min(start + size, len(self))
        found: list[bytes] = []
        number = int(np.searchsorted(self._piece_ends, start, side="right"))
        while start < end:
            piece, piece_end = self._pieces[number], int(self._piece_ends[number])
            stop = min(end, piece_end)
            found.append(piece.read(start - (piece_end - piece.size_bytes), stop - start))
            start = stop
            number += 1
        return b"".join(found)

    def draw(self, random: np.random.Generator, size: int) -> bytes:
        """`size` bytes from a random place. Resumed builds and stored benchmark results depend on this very draw."""
        return self.read(int(random.integers(len(self) - size + 1)), size)


def open_file(path: Path, name: str) -> OpenFile:
    """A file as a piece of text. Raises DataError."""
    with read_errors(name):
        return OpenFile(os.open(path, os.O_RDONLY | os.O_CLOEXEC), name)


@contextmanager
def read_errors(name: str | Path) -> Generator[None]:
    """Turns an OSError into a DataError that names the file."""
    try:
        yield
    except OSError as error:
        raise DataError(f"{name} cannot be read: {error.strerror or error}") from None

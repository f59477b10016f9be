"""Reads the tokens that Megatron-LM and compatible tools have prepared: NAME.bin, and its index NAME.idx.

`layout.py` describes the format, and reads our own shards, which are small enough for their index to be loaded whole.
These files may have any size, so their index is streamed. They also use more of the format:

- The tokens may have any integer type.
- A document may consist of several sequences, such as its sentences, or of none.
- Some tools list no documents at all. Every sequence after the last listed document is therefore a document.
- A *multimodal* index ends with one byte for each sequence, its mode. Mode 0 is text.

Shapes: T tokens.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import DTypeLike, NDArray

from peers.data.shards.layout import HEADER, MAGIC, VERSION
from peers.data.text import read_errors
from swarm.errors import DataError
from swarm.sovereignty.files.data_folder import megatron_partner
from swarm.text.decoding import LFS_POINTER, lfs_pointer_size

_TYPES_BY_CODE = {1: "uint8", 2: "int8", 3: "int16", 4: "int32", 5: "int64", 8: "uint16"}
_OLD_MAGIC = b"TNTIDX"
_BLOCK_VALUES = 2**16
"""The number of values that are read from one of the index's arrays at a time."""
_LFS_POINTER_BYTES = 200
_COPY_AGAIN = "copy or download both files again"


class MegatronShard:
    """A file of tokens with its index. All methods may raise DataError."""

    def __init__(self, path: Path) -> None:
        """Find the index of the .bin file at `path`, and check that both are complete. This reads only a few bytes."""
        index_path = megatron_partner(path)
        if index_path is None:
            raise DataError(
                f"{path} has no index {path.stem}.idx beside it: add that, or move the file out of the folder. If "
                "it is one part of a larger .bin file, join the parts first"
            )
        self.path = path
        self.index_path = index_path

        self._dtype, self._sequences, self._entries = _read_header(index_path)
        self._offsets_at = HEADER.size + 4 * self._sequences
        self._entries_at = self._offsets_at + 8 * self._sequences
        self._modes_at = self._entries_at + 8 * self._entries
        self._is_multimodal = self._check_index_size()
        self.tokens = self._count_tokens()

    def documents(self) -> Iterator[tuple[int, int]]:
        """Yield the offsets, in tokens, at which each document begins and ends. This checks the rest of the index."""
        if self._is_multimodal:
            self._require_only_text()

        sequence_ends = self._sequence_ends()
        start = 0
        for sequence_count in self._sequences_per_document():
            last_end = deque(islice(sequence_ends, sequence_count), maxlen=1)
            end = last_end[0] if last_end else start
            yield start, end
            start = end
        for end in sequence_ends:
            yield start, end
            start = end

    def read(self, file: BinaryIO, start: int, end: int) -> NDArray[np.integer]:
        """Return the tokens between two offsets of the open .bin file. May also raise OSError."""
        return _read_values(file, start * self._dtype.itemsize, self._dtype, end - start)

    def sequence_starts(self, start: int, end: int) -> list[int]:
        """Return the offsets, in tokens, at which sequences begin after `start` and before `end`, which are close."""
        with read_errors(self.index_path), self.index_path.open("rb") as file:

            def start_of(sequence: int) -> int:
                (byte_offset,) = _read_values(file, self._offsets_at + 8 * sequence, np.dtype(np.int64), 1).tolist()
                return byte_offset // self._dtype.itemsize

            first = bisect_right(range(self._sequences), start, key=start_of)
            following = range(first, min(first + end - start, self._sequences))
            return list(takewhile(lambda offset: start < offset < end, map(start_of, following)))

    def _check_index_size(self) -> bool:
        """Check the index's size against its header, and return whether it also has the sequences' modes."""
        size_bytes = _size_of(self.index_path)
        if size_bytes == self._modes_at:
            return False
        if size_bytes == self._modes_at + self._sequences:
            return True
        problem = "cut off" if size_bytes < self._modes_at else "damaged"
        raise DataError(
            f"{self.index_path} is {problem}: it has {size_bytes:,} bytes, and its header describes "
            f"{self._modes_at:,}: {_COPY_AGAIN}"
        )

    def _count_tokens(self) -> int:
        """Return the number of tokens, after checking that the last sequence ends where the .bin file does."""
        expected_bytes = 0
        if self._sequences:
            (last_length,) = next(self._blocks(self._offsets_at - 4, np.int32, count=1)).tolist()
            (last_offset,) = next(self._blocks(self._entries_at - 8, np.int64, count=1)).tolist()
            if last_length < 0 or last_offset < 0:
                raise self._damaged("its last sequence has a negative length or offset")
            expected_bytes = last_offset + last_length * self._dtype.itemsize

        size_bytes = _size_of(self.path)
        if size_bytes != expected_bytes:
            _read_beginning(self.path)  # which refuses a pointer of Git LFS
            problem = "is cut off" if size_bytes < expected_bytes else "is too long"
            raise DataError(
                f"{self.path} {problem}, or belongs to another index: it has {size_bytes:,} bytes, and "
                f"{self.index_path.name} describes {expected_bytes:,}: {_COPY_AGAIN}"
            )
        return size_bytes // self._dtype.itemsize

    def _sequence_ends(self) -> Iterator[int]:
        """Yield the offset, in tokens, at which each sequence ends."""
        all_lengths = self._blocks(HEADER.size, np.int32, self._sequences)
        all_offsets = self._blocks(self._offsets_at, np.int64, self._sequences)
        block_start = 0
        for lengths, offsets in zip(all_lengths, all_offsets, strict=True):
            ends = block_start + np.cumsum(lengths, dtype=np.int64)
            expected_offsets = (ends - lengths) * self._dtype.itemsize
            if lengths.min() < 0 or ends[-1] > self.tokens or not np.array_equal(offsets, expected_offsets):
                raise self._damaged("its sequences do not follow each other")
            yield from ends.tolist()
            block_start = int(ends[-1])

    def _sequences_per_document(self) -> Iterator[int]:
        """Yield the number of sequences in each listed document."""
        blocks = self._blocks(self._entries_at, np.int64, self._entries)
        entries: Iterator[int] = (entry for block in blocks for entry in block.tolist())
        first_sequence = next(entries, 0)
        if first_sequence != 0:
            raise self._damaged("its first document does not begin with the first sequence")
        for next_first in entries:
            if not first_sequence <= next_first <= self._sequences:
                raise self._damaged("its documents do not follow each other")
            yield next_first - first_sequence
            first_sequence = next_first

    def _require_only_text(self) -> None:
        if any(modes.any() for modes in self._blocks(self._modes_at, np.int8, self._sequences)):
            raise DataError(
                f"{self.index_path} is multimodal, and has sequences that are not text, such as images: only text "
                "can be imported, so prepare that alone"
            )

    def _blocks(self, offset: int, dtype: DTypeLike, count: int) -> Iterator[NDArray[Any]]:
        """Yield the array of `count` values that begins at a byte of the index, a block at a time."""
        value_type = np.dtype(dtype)
        with read_errors(self.index_path), self.index_path.open("rb") as file:
            for first in range(0, count, _BLOCK_VALUES):
                block_offset = offset + first * value_type.itemsize
                yield _read_values(file, block_offset, value_type, min(_BLOCK_VALUES, count - first))

    def _damaged(self, cause: str) -> DataError:
        return DataError(f"{self.index_path} is damaged, because {cause}: {_COPY_AGAIN}")


def _read_header(path: Path) -> tuple[np.dtype[Any], int, int]:
    """Return the tokens' type, the number of sequences, and the number of entries in the document index."""
    beginning = _read_beginning(path)
    if beginning.startswith(_OLD_MAGIC):
        raise DataError(f"{path} has Megatron's old format, lazy or cached: prepare the text again, or pack the text")
    if not MAGIC.startswith(beginning[: len(MAGIC)]):
        raise DataError(f"{path} is no index of Megatron's, which begins with MMIDIDX: pack the text instead")
    if len(beginning) < HEADER.size:
        raise DataError(f"{path} is cut off within its header: {_COPY_AGAIN}")

    _, version, code, sequences, entries = HEADER.unpack_from(beginning)
    if version != VERSION:
        raise DataError(f"{path} has version {version} of Megatron's format, and not {VERSION}: pack the text instead")
    if code not in _TYPES_BY_CODE:
        raise DataError(
            f"{path} describes values of type {code}, which are not Megatron's tokens: pack the text instead"
        )
    return np.dtype(_TYPES_BY_CODE[code]), sequences, entries


def _read_beginning(path: Path) -> bytes:
    """Return a file's first bytes, unless they show that it is only a pointer of Git LFS."""
    with read_errors(path), path.open("rb") as file:
        beginning = file.read(_LFS_POINTER_BYTES)
    if lfs_pointer_size(beginning) is not None:
        raise DataError(f"{path} is {LFS_POINTER}")
    return beginning


def _read_values(file: BinaryIO, offset: int, dtype: np.dtype[Any], count: int) -> NDArray[Any]:
    file.seek(offset)
    data = file.read(count * dtype.itemsize)
    if len(data) < count * dtype.itemsize:
        raise DataError(f"{file.name} has shrunk while it was read: repeat the command once it is complete")
    return np.frombuffer(data, dtype)


def _size_of(path: Path) -> int:
    with read_errors(path):
        return path.stat().st_size

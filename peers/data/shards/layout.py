"""One shard in Megatron's layout: NAME.tokens.bin has the tokens, NAME.tokens.idx the documents' ends.

The index is little-endian:

    9 bytes        magic
    8 bytes        version
    1 byte         code of the tokens' type
    8 bytes        number of sequences S
    8 bytes        number of entries in the document index D
    S x int32      lengths of the sequences
    S x int64      their places among the tokens, in bytes
    D x int64      document indices

Here each document is one sequence, so D is S + 1. But a held-out document that has a copy in the corpus stands twice
in the document index (held_out.py). Other programs see an empty document before it.

A shard of conversations has tokens of a type that Megatron lacks: uint32, whose top bit marks a token that is no target
(peers.data.masks). Programs that know no masks therefore refuse it, and do not train on prompts.
"""

import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import numpy as np
from numpy.typing import NDArray

from peers.data.masks import is_target
from peers.data.text import read_errors
from swarm.errors import DataError
from swarm.sovereignty.files.formats import TOKENS_SUFFIX

TokenType = Literal["uint8", "uint16", "int32", "uint32"]
CONVERSATIONS: Final = "uint32"
"""The type of tokens in a shard of conversations."""
_CODES: dict[TokenType, int] = {"uint8": 1, "uint16": 8, "int32": 4, CONVERSATIONS: 32}
INDEX_SUFFIX = ".tokens.idx"
_MAGIC = b"MMIDIDX\x00\x00"
_HEADER = struct.Struct("<9sQBQQ")
_VERSION = 1
_BLOCK_TOKENS = 2**18


def files_of(path: Path) -> tuple[Path, Path]:
    """The paths of a shard's tokens and index. `path` is the shard's path without a suffix."""
    return path.with_name(path.name + TOKENS_SUFFIX), path.with_name(path.name + INDEX_SUFFIX)


def token_type(vocabulary: int) -> TokenType:
    """The smallest type that holds every token."""
    return "uint16" if vocabulary <= 2**16 else "int32"


def can_resume(path: Path, kind: TokenType, tokens: int, documents: int) -> bool:
    """Whether a shard's files are long enough for a `ShardWriter` to go on behind these. Raises OSError."""
    sizes = zip(files_of(path), _sizes(kind, tokens, documents), strict=True)
    return all(file.stat().st_size >= size for file, size in sizes)


def _sizes(kind: TokenType, tokens: int, documents: int) -> tuple[int, int]:
    """Bytes of the two files of an unfinished shard, whose index has only the lengths behind room for its header."""
    return tokens * np.dtype(kind).itemsize, _HEADER.size + 4 * documents


class ShardWriter:
    """Writes the two files of one shard; `close` makes them whole. All methods raise OSError."""

    def __init__(self, path: Path, kind: TokenType, tokens: int = 0, documents: int = 0) -> None:
        """Keeps so many tokens and ended documents of an earlier writer. `path` has no suffix."""
        for file, size in zip(files_of(path), _sizes(kind, tokens, documents), strict=True):
            file.touch()
            os.truncate(file, size)
        data, self._index = files_of(path)
        self._kind: TokenType = kind
        self._ended = int(self._lengths(documents).sum())
        self._files = data.open("ab"), self._index.open("ab")
        self.tokens = tokens
        self.documents = documents

    def add(self, tokens: NDArray[np.integer], *, ends_document: bool) -> None:
        """Appends tokens of the current document."""
        self.extend(tokens, np.array([len(tokens)] if ends_document else [], np.int64))

    def extend(self, tokens: NDArray[np.integer], ends_D: NDArray[np.int64]) -> None:
        """Appends tokens, among which documents end at these places."""
        lengths_D = np.diff(ends_D + self.tokens, prepend=self._ended)
        lengths_D = lengths_D[lengths_D > 0]
        self._files[0].write(tokens.astype(self._kind).tobytes())
        self._files[1].write(lengths_D.astype(np.int32).tobytes())
        self._ended += int(lengths_D.sum())
        self.tokens += len(tokens)
        self.documents += len(lengths_D)

    def sync(self) -> None:
        for file in self._files:
            file.flush()
            os.fsync(file.fileno())

    def close(self) -> None:
        """Ends the last document and completes the index."""
        self.add(np.zeros(0, np.int64), ends_document=True)
        self._files[1].flush()
        lengths_D = self._lengths(self.documents)
        places_D = (np.cumsum(lengths_D, dtype=np.int64) - lengths_D) * np.dtype(self._kind).itemsize
        self._files[1].write(places_D.data)
        self._files[1].write(np.arange(self.documents + 1, dtype=np.int64).data)
        with self._index.open("r+b") as file:
            file.write(_HEADER.pack(_MAGIC, _VERSION, _CODES[self._kind], self.documents, self.documents + 1))
        self.sync()
        self.release()

    def release(self) -> None:
        """Closes the files, also of a shard that will not be finished."""
        for file in self._files:
            with suppress(OSError):  # a full disk refuses the rest of the buffer, which lies behind the last sync
                file.close()

    def _lengths(self, documents: int) -> NDArray[np.int32]:
        return np.fromfile(self._index, np.int32, documents, offset=_HEADER.size)


def mark_copied(path: Path, sequences: int, numbers: NDArray[np.int64]) -> None:
    """Marks these documents of a finished shard, and no others. Raises OSError."""
    with files_of(path)[1].open("r+b") as file:
        file.seek(_HEADER.size + 12 * sequences)
        file.write(np.insert(np.arange(sequences + 1, dtype=np.int64), numbers, numbers).data)
        file.truncate()
        file.seek(_HEADER.size - 8)
        file.write(struct.pack("<Q", sequences + 1 + len(numbers)))


class Shard:
    """One memory-mapped shard. Opening it reads only its index."""

    def __init__(self, path: Path) -> None:
        """`path` has no suffix. Raises DataError if a file is missing, torn or no shard."""
        self._data, index = files_of(path)
        try:
            self.tokens_T, self.ends_D, self.has_copy_D = _opened(index, self._data)
        except OSError as error:
            raise DataError(f"{error.filename or index} cannot be read: {error.strerror}") from None

    @property
    def has_conversations(self) -> bool:
        return self.tokens_T.dtype == CONVERSATIONS

    def read(self, spans: Iterable[tuple[int, int]]) -> Iterator[NDArray[np.integer]]:
        """The tokens of each span. A pass over `tokens_T` would keep the whole shard in the process's memory."""
        size = self.tokens_T.itemsize
        with read_errors(str(self._data)), self._data.open("rb") as file:
            for start, end in spans:
                file.seek(start * size)
                yield np.frombuffer(file.read((end - start) * size), self.tokens_T.dtype)

    def blocks(self) -> Iterator[NDArray[np.integer]]:
        return self.read((start, start + _BLOCK_TOKENS) for start in range(0, len(self.tokens_T), _BLOCK_TOKENS))

    def count_targets(self) -> int:
        """Reads the shard, and counts the tokens of answers; 0 for plain text."""
        return sum(int(np.count_nonzero(is_target(each))) for each in self.blocks()) if self.has_conversations else 0


def _opened(index: Path, data: Path) -> tuple[NDArray[np.integer], NDArray[np.int64], NDArray[np.bool_]]:
    """The tokens, the places where the documents end, and whether each is marked."""
    index_bytes, data_bytes = index.stat().st_size, data.stat().st_size
    with index.open("rb") as file:
        head = file.read(_HEADER.size)
        if len(head) < _HEADER.size or not head.startswith(_MAGIC):
            raise DataError(f"{index} is no index of token shards")
        _, version, code, sequences, documents = _HEADER.unpack(head)
        kind = next((kind for kind, known in _CODES.items() if known == code), None)
        if version != _VERSION or kind is None:
            raise DataError(f"{index} holds tokens of a type that is not read here (version {version}, type {code})")
        if index_bytes != _HEADER.size + 12 * sequences + 8 * documents:
            raise DataError(f"{index} is torn: {index_bytes:,} bytes are not what {sequences:,} documents take")
        lengths_S = np.frombuffer(file.read(4 * sequences), np.int32)
        places_S = np.frombuffer(file.read(8 * sequences), np.int64)
        firsts_D = np.frombuffer(file.read(8 * documents), np.int64)
    size = np.dtype(kind).itemsize
    ends_S = np.cumsum(lengths_S, dtype=np.int64)
    total = int(ends_S[-1]) if sequences else 0
    if (lengths_S < 0).any() or total * size != data_bytes:
        raise DataError(f"{data} is torn: it has {data_bytes:,} bytes, and its index says {total * size:,}")
    if not np.array_equal(places_S, (ends_S - lengths_S) * size):
        raise DataError(f"{index}: the documents do not follow each other")
    if (firsts_D < 0).any() or (firsts_D > sequences).any() or (np.diff(firsts_D) < 0).any():
        raise DataError(f"{index}: the documents' places make no sense")
    # Files that other programs wrote may have several sequences in a document.
    ends_D, times_D = np.unique(np.concatenate([[0], ends_S])[firsts_D], return_counts=True)
    tokens_T = np.memmap(data, kind, "r") if total else np.zeros(0, kind)
    return tokens_T, ends_D[ends_D > 0], np.roll(times_D > 1, 1)[ends_D > 0]

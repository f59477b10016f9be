"""Reads and writes one shard in Megatron's layout: NAME.tokens.bin has the tokens, and NAME.tokens.idx is their index.

A *shard* is one part of a tokenized corpus. Its index is little-endian:

    9 bytes        magic
    8 bytes        version
    1 byte         code of the tokens' type
    8 bytes        number of sequences S
    8 bytes        number of entries in the document index E
    S x int32      lengths of the sequences
    S x int64      their offsets in the file of tokens, in bytes
    E x int64      document index: the first sequence of each document, and finally S

We write each document as one sequence, so three documents have the document index [0, 1, 2, 3].

The format has no place for flags, but we need one. A document that is held out for evaluation must not be scored if the
corpus has a copy of it, which may be trained on (`held_out.py`). Such a document is *marked* by listing it twice, so
[0, 1, 1, 2, 3] marks document 1. Other programs just see an extra, empty document.

A shard of conversations has tokens of a type that Megatron lacks: uint32, whose top bit is set if the model should not
learn to predict the token (`peers.data.masks`). Programs that know nothing of these masks therefore refuse the shard,
instead of training on the prompts.

Shapes: T tokens, S sequences and D documents of the shard; E entries of its document index.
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
CHAT_TOKEN_TYPE: Final = "uint32"
"""The type of tokens in a shard of conversations."""
_TYPE_CODES: dict[TokenType, int] = {"uint8": 1, "uint16": 8, "int32": 4, CHAT_TOKEN_TYPE: 32}
_TYPES_BY_CODE: dict[int, TokenType] = {code: kind for kind, code in _TYPE_CODES.items()}
INDEX_SUFFIX = ".tokens.idx"
_MAGIC = b"MMIDIDX\x00\x00"
_HEADER = struct.Struct("<9sQBQQ")
_ENTRY_COUNT = struct.Struct("<Q")
"""The header's last field, E."""
_VERSION = 1
_LENGTH_BYTES = 4
_OFFSET_BYTES = 8
_ENTRY_BYTES = 8
_BLOCK_TOKENS = 2**18


def files_of(path: Path) -> tuple[Path, Path]:
    """Return the paths of a shard's tokens and index. `path` is the shard's path without a suffix."""
    return path.with_name(path.name + TOKENS_SUFFIX), path.with_name(path.name + INDEX_SUFFIX)


def token_type(vocabulary: int) -> TokenType:
    """Return the type in which the tokens of a vocabulary of this size are stored."""
    return "uint16" if vocabulary <= 2**16 else "int32"


def can_resume(path: Path, kind: TokenType, tokens: int, documents: int) -> bool:
    """Return whether an unfinished shard has at least this many tokens and documents on the disk. Raises OSError."""
    sizes = zip(files_of(path), _unfinished_sizes(kind, tokens, documents), strict=True)
    return all(file.stat().st_size >= size for file, size in sizes)


def _unfinished_sizes(kind: TokenType, tokens: int, documents: int) -> tuple[int, int]:
    """Return the bytes in an unfinished shard's file of tokens and in its index, given these two counts.

    Until `ShardWriter.close`, the index consists of a blank header followed by the documents' lengths.
    """
    return tokens * np.dtype(kind).itemsize, _HEADER.size + _LENGTH_BYTES * documents


def _document_index_offset(sequences: int) -> int:
    return _HEADER.size + (_LENGTH_BYTES + _OFFSET_BYTES) * sequences


class ShardWriter:
    """Writes the two files of one shard, which are valid only after `close`. All methods may raise OSError."""

    def __init__(self, path: Path, kind: TokenType, tokens: int = 0, documents: int = 0) -> None:
        """Open the shard at `path`, which has no suffix.

        To resume an unfinished shard, pass the numbers of `tokens` and `documents` to keep. The rest is cut off.
        """
        for file, size in zip(files_of(path), _unfinished_sizes(kind, tokens, documents), strict=True):
            file.touch()
            os.truncate(file, size)
        tokens_path, self._index_path = files_of(path)
        self._kind: TokenType = kind
        self._last_document_end = int(self._read_lengths(documents).sum())
        self._tokens_file = tokens_path.open("ab")
        self._index_file = self._index_path.open("ab")
        self.tokens = tokens
        self.documents = documents

    def add(self, tokens: NDArray[np.integer], *, ends_document: bool) -> None:
        """Append tokens to the current document, and end it after them if `ends_document` is set."""
        self.extend(tokens, np.array([len(tokens)] if ends_document else [], np.int64))

    def extend(self, tokens: NDArray[np.integer], ends_D: NDArray[np.int64]) -> None:
        """Append tokens, within which documents end at the offsets `ends_D`. Empty documents are dropped."""
        # `ends_D` counts from the first new token, so shift it to count from the start of the shard. The first
        # document may have begun in an earlier call, and tokens after the last end belong to one that is still open.
        lengths_D = np.diff(ends_D + self.tokens, prepend=self._last_document_end)
        lengths_D = lengths_D[lengths_D > 0]
        self._tokens_file.write(tokens.astype(self._kind).tobytes())
        self._index_file.write(lengths_D.astype(np.int32).tobytes())
        self._last_document_end += int(lengths_D.sum())
        self.tokens += len(tokens)
        self.documents += len(lengths_D)

    def sync(self) -> None:
        """Write everything so far to the disk."""
        for file in (self._tokens_file, self._index_file):
            file.flush()
            os.fsync(file.fileno())

    def close(self) -> None:
        """End the last document, complete the index, and close the files."""
        self.add(np.zeros(0, np.int64), ends_document=True)
        self._index_file.flush()

        lengths_D = self._read_lengths(self.documents)
        offsets_D = (np.cumsum(lengths_D, dtype=np.int64) - lengths_D) * np.dtype(self._kind).itemsize
        self._index_file.write(offsets_D.data)
        self._index_file.write(np.arange(self.documents + 1, dtype=np.int64).data)
        with self._index_path.open("r+b") as file:
            file.write(_HEADER.pack(_MAGIC, _VERSION, _TYPE_CODES[self._kind], self.documents, self.documents + 1))
        self.sync()
        self.release()

    def release(self) -> None:
        """Close the files, whether or not the shard is finished."""
        for file in (self._tokens_file, self._index_file):
            with suppress(OSError):  # a full disk refuses the rest of the buffer, but that came after the last sync
                file.close()

    def _read_lengths(self, documents: int) -> NDArray[np.int32]:
        return np.fromfile(self._index_path, np.int32, documents, offset=_HEADER.size)


def mark_duplicated(path: Path, sequences: int, documents: NDArray[np.int64]) -> None:
    """Rewrite a finished shard's document index so that it marks the documents that have a copy. Raises OSError.

    Args:
        sequences: the number of sequences in the shard, which is also its number of documents.
        documents: the indices of the documents to mark. Earlier marks are removed.
    """
    _, index_path = files_of(path)
    # Insert each marked index next to itself: [0, 1, 2, 3] with document 1 becomes [0, 1, 1, 2, 3].
    entries = np.insert(np.arange(sequences + 1, dtype=np.int64), documents, documents)
    with index_path.open("r+b") as file:
        file.seek(_document_index_offset(sequences))
        file.write(entries.data)
        file.truncate()
        file.seek(_HEADER.size - _ENTRY_COUNT.size)
        file.write(_ENTRY_COUNT.pack(len(entries)))


class Shard:
    """A shard that is open for reading. Opening it reads only its index.

    Attributes:
        tokens_T: all tokens, memory-mapped.
        ends_D: the offset at which each document ends.
        has_duplicate_D: whether each document is marked as having a duplicate.
    """

    def __init__(self, path: Path) -> None:
        """Open the shard at `path`, which has no suffix. Raises DataError if a file is missing or invalid."""
        self._tokens_path, index_path = files_of(path)
        try:
            self.tokens_T, self.ends_D, self.has_duplicate_D = _open_shard(index_path, self._tokens_path)
        except OSError as error:
            raise DataError(f"{error.filename or index_path} cannot be read: {error.strerror}") from None

    @property
    def has_conversations(self) -> bool:
        """Whether the shard holds conversations instead of plain text."""
        return self.tokens_T.dtype == CHAT_TOKEN_TYPE

    def read(self, spans: Iterable[tuple[int, int]]) -> Iterator[NDArray[np.integer]]:
        """Yield the tokens of each span. Unlike a pass over `tokens_T`, this leaves nothing in the process's memory."""
        token_bytes = self.tokens_T.itemsize
        with read_errors(str(self._tokens_path)), self._tokens_path.open("rb") as file:
            for start, end in spans:
                file.seek(start * token_bytes)
                yield np.frombuffer(file.read((end - start) * token_bytes), self.tokens_T.dtype)

    def blocks(self) -> Iterator[NDArray[np.integer]]:
        """Yield all tokens, a block at a time."""
        return self.read((start, start + _BLOCK_TOKENS) for start in range(0, len(self.tokens_T), _BLOCK_TOKENS))

    def count_targets(self) -> int:
        """Read the shard, and return the number of tokens in answers. Plain text has none."""
        if not self.has_conversations:
            return 0
        return sum(int(np.count_nonzero(is_target(block))) for block in self.blocks())


def _open_shard(index: Path, data: Path) -> tuple[NDArray[np.integer], NDArray[np.int64], NDArray[np.bool_]]:
    """Check an index against its file of tokens, and return the three attributes of `Shard`."""
    index_bytes = index.stat().st_size
    data_bytes = data.stat().st_size
    with index.open("rb") as file:
        header = file.read(_HEADER.size)
        if len(header) < _HEADER.size or not header.startswith(_MAGIC):
            raise DataError(f"{index} is no index of token shards")
        _, version, code, sequences, entries = _HEADER.unpack(header)
        kind = _TYPES_BY_CODE.get(code)
        if version != _VERSION or kind is None:
            raise DataError(f"{index} holds tokens of a type that is not read here (version {version}, type {code})")
        if index_bytes != _document_index_offset(sequences) + _ENTRY_BYTES * entries:
            raise DataError(f"{index} is torn: {index_bytes:,} bytes are not what {sequences:,} documents take")
        lengths_S = np.frombuffer(file.read(_LENGTH_BYTES * sequences), np.int32)
        offsets_S = np.frombuffer(file.read(_OFFSET_BYTES * sequences), np.int64)
        first_sequences_E = np.frombuffer(file.read(_ENTRY_BYTES * entries), np.int64)

    token_bytes = np.dtype(kind).itemsize
    ends_S = np.cumsum(lengths_S, dtype=np.int64)
    tokens = int(ends_S[-1]) if sequences else 0
    if (lengths_S < 0).any() or tokens * token_bytes != data_bytes:
        raise DataError(f"{data} is torn: it has {data_bytes:,} bytes, and its index says {tokens * token_bytes:,}")
    if not np.array_equal(offsets_S, (ends_S - lengths_S) * token_bytes):
        raise DataError(f"{index}: the documents do not follow each other")
    is_out_of_range = (first_sequences_E < 0).any() or (first_sequences_E > sequences).any()
    if is_out_of_range or (np.diff(first_sequences_E) < 0).any():
        raise DataError(f"{index}: the documents' places make no sense")

    # Turn the document index into *borders*, the token offsets between documents. This also works for files of other
    # programs, which may have several sequences in a document. With lengths [5, 3, 4] and the index [0, 1, 1, 2, 3]:
    #     borders               [0, 5, 8, 12]
    #     times_listed          [1, 2, 1, 1]     the marked document begins at 5,
    #     ends_marked_document  [F, F, T, F]     so it ends at the next border, 8
    sequence_borders = np.concatenate([[0], ends_S])
    borders, times_listed = np.unique(sequence_borders[first_sequences_E], return_counts=True)
    ends_marked_document = np.roll(times_listed > 1, 1)
    is_end = borders > 0  # every border but the shard's start ends a document
    tokens_T = np.memmap(data, kind, "r") if tokens else np.zeros(0, kind)
    return tokens_T, borders[is_end], ends_marked_document[is_end]

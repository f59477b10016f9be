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
corpus has a duplicate of it, which may be trained on (`held_out.py`). Such a document is *marked* by listing it twice,
so [0, 1, 1, 2, 3] marks document 1. Other programs just see an extra, empty document.

A shard of conversations has tokens of a type that Megatron lacks: uint32, whose top bit is set if the model should not
learn to predict the token (`peers.data.masks`). Programs that know nothing of these masks therefore refuse the shard,
instead of training on the prompts.

Shapes: T tokens, S sequences and D documents of the shard; E entries of its document index.
"""

import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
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
_TYPES_BY_CODE: dict[int, TokenType] = {code: dtype for dtype, code in _TYPE_CODES.items()}
INDEX_SUFFIX = ".tokens.idx"
MAGIC = b"MMIDIDX\x00\x00"
HEADER = struct.Struct("<9sQBQQ")
_ENTRY_COUNT = struct.Struct("<Q")
"""The header's last field, E."""
VERSION = 1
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


def can_resume(path: Path, dtype: TokenType, tokens: int, documents: int) -> bool:
    """Return whether an unfinished shard has at least this many tokens and documents on the disk. Raises OSError."""
    sizes = zip(files_of(path), _unfinished_sizes(dtype, tokens, documents), strict=True)
    return all(file.stat().st_size >= size for file, size in sizes)


def _unfinished_sizes(dtype: TokenType, tokens: int, documents: int) -> tuple[int, int]:
    """Return the bytes in an unfinished shard's file of tokens and in its index, given these two counts.

    Until `ShardWriter.close`, the index consists of a blank header followed by the documents' lengths.
    """
    return tokens * np.dtype(dtype).itemsize, HEADER.size + _LENGTH_BYTES * documents


def _document_index_offset(sequences: int) -> int:
    return HEADER.size + (_LENGTH_BYTES + _OFFSET_BYTES) * sequences


def _byte_offsets(lengths_S: NDArray[np.int32], dtype: TokenType) -> NDArray[np.int64]:
    """Return where sequences of these lengths begin in the file of tokens, if they follow each other without gaps."""
    starts_S = np.cumsum(lengths_S, dtype=np.int64) - lengths_S
    return starts_S * np.dtype(dtype).itemsize


class ShardWriter:
    """Writes the two files of one shard, which are valid only after `close`. All methods may raise OSError."""

    def __init__(self, path: Path, dtype: TokenType, tokens: int = 0, documents: int = 0) -> None:
        """Open the shard at `path`, which has no suffix.

        To resume an unfinished shard, pass the numbers of `tokens` and `documents` to keep. The rest is cut off.
        """
        for file, size in zip(files_of(path), _unfinished_sizes(dtype, tokens, documents), strict=True):
            file.touch()
            os.truncate(file, size)
        tokens_path, self._index_path = files_of(path)
        self._dtype: TokenType = dtype
        self._last_document_end = int(self._read_lengths(documents).sum())
        """The offset, in tokens, at which the open document begins."""
        self._tokens_file = tokens_path.open("ab")
        self._index_file = self._index_path.open("ab")
        self.tokens = tokens
        self.documents = documents

    def add(self, tokens: NDArray[np.integer], *, ends_document: bool) -> None:
        """Append tokens to the current document, and end it after them if `ends_document` is set."""
        self.extend(tokens, np.array([len(tokens)] if ends_document else [], np.int64))

    def extend(self, tokens: NDArray[np.integer], ends_D: NDArray[np.int64]) -> None:
        """Append tokens, within which documents end at the offsets `ends_D`. Empty documents are dropped."""
        # The first document may have begun in an earlier call. Tokens after the last end stay in an open document.
        ends_in_shard_D = self.tokens + ends_D
        lengths_D = np.diff(ends_in_shard_D, prepend=self._last_document_end)
        lengths_D = lengths_D[lengths_D > 0]
        self._tokens_file.write(tokens.astype(self._dtype).tobytes())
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
        document_index_E = np.arange(self.documents + 1, dtype=np.int64)
        self._index_file.write(_byte_offsets(lengths_D, self._dtype).data)
        self._index_file.write(document_index_E.data)
        with self._index_path.open("r+b") as file:
            file.write(HEADER.pack(MAGIC, VERSION, _TYPE_CODES[self._dtype], self.documents, len(document_index_E)))
        self.sync()
        self.release()

    def release(self) -> None:
        """Close the files, whether or not the shard is finished."""
        for file in (self._tokens_file, self._index_file):
            with suppress(OSError):  # a full disk refuses the rest of the buffer, but that came after the last sync
                file.close()

    def _read_lengths(self, documents: int) -> NDArray[np.int32]:
        return np.fromfile(self._index_path, np.int32, documents, offset=HEADER.size)


def mark_duplicated(path: Path, sequences: int, indices: NDArray[np.int64]) -> None:
    """Rewrite a finished shard's document index so that it marks the documents that have a duplicate. Raises OSError.

    Args:
        sequences: the number of sequences in the shard, which is also its number of documents.
        indices: the documents to mark. Earlier marks are removed.
    """
    _, index_path = files_of(path)
    # Insert each marked index next to itself: [0, 1, 2, 3] with document 1 becomes [0, 1, 1, 2, 3].
    entries = np.insert(np.arange(sequences + 1, dtype=np.int64), indices, indices)
    with index_path.open("r+b") as file:
        file.seek(_document_index_offset(sequences))
        file.write(entries.data)
        file.truncate()
        file.seek(HEADER.size - _ENTRY_COUNT.size)
        file.write(_ENTRY_COUNT.pack(len(entries)))


def unmark_duplicated(path: Path, sequences: int) -> None:
    """Remove all marks from a finished shard, which leaves it as `ShardWriter` wrote it. Raises OSError."""
    mark_duplicated(path, sequences, indices=np.empty(0, np.int64))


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
            index_bytes = index_path.stat().st_size
            tokens_bytes = self._tokens_path.stat().st_size
            index = _read_index(index_path, index_bytes)
            _check_index(index, index_path, self._tokens_path, tokens_bytes)
            self.ends_D, self.has_duplicate_D = _find_documents(index)
            self.tokens_T = _map_tokens(self._tokens_path, index.dtype, tokens_bytes)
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


@dataclass(frozen=True)
class _Index:
    """The content of an index file, as this module's docstring lays it out."""

    dtype: TokenType
    lengths_S: NDArray[np.int32]
    offsets_S: NDArray[np.int64]
    document_index_E: NDArray[np.int64]


def _read_index(path: Path, size_bytes: int) -> _Index:
    """Parse an index file of this size. Raises OSError, or DataError if its header does not describe it."""
    with path.open("rb") as file:
        header = file.read(HEADER.size)
        if len(header) < HEADER.size or not header.startswith(MAGIC):
            raise DataError(f"{path} is no index of token shards")
        _, version, code, sequences, entries = HEADER.unpack(header)
        dtype = _TYPES_BY_CODE.get(code)
        if version != VERSION or dtype is None:
            raise DataError(f"{path} holds tokens of a type that is not read here (version {version}, type {code})")
        if size_bytes != _document_index_offset(sequences) + _ENTRY_BYTES * entries:
            raise DataError(f"{path} is torn: {size_bytes:,} bytes are not what {sequences:,} documents take")

        return _Index(
            dtype=dtype,
            lengths_S=np.frombuffer(file.read(_LENGTH_BYTES * sequences), np.int32),
            offsets_S=np.frombuffer(file.read(_OFFSET_BYTES * sequences), np.int64),
            document_index_E=np.frombuffer(file.read(_ENTRY_BYTES * entries), np.int64),
        )


def _check_index(index: _Index, index_path: Path, tokens_path: Path, tokens_bytes: int) -> None:
    """Raise DataError unless the sequences exactly fill the file of tokens, and the documents are in order."""
    expected_bytes = int(index.lengths_S.sum(dtype=np.int64)) * np.dtype(index.dtype).itemsize
    if (index.lengths_S < 0).any() or expected_bytes != tokens_bytes:
        raise DataError(f"{tokens_path} is torn: it has {tokens_bytes:,} bytes, and its index says {expected_bytes:,}")
    if not np.array_equal(index.offsets_S, _byte_offsets(index.lengths_S, index.dtype)):
        raise DataError(f"{index_path}: the documents do not follow each other")

    entries_E = index.document_index_E
    is_out_of_range = (entries_E < 0).any() or (entries_E > len(index.lengths_S)).any()
    if is_out_of_range or (np.diff(entries_E) < 0).any():
        raise DataError(f"{index_path}: the documents' places make no sense")


def _find_documents(index: _Index) -> tuple[NDArray[np.int64], NDArray[np.bool_]]:
    """Return the offset in tokens at which each document ends, and whether the document is marked.

    This also works for files of other programs, which may have several sequences in a document.
    """
    # The comments follow an example with the lengths [5, 3, 4] and the document index [0, 1, 1, 2, 3].
    sequence_borders = np.concatenate([[0], np.cumsum(index.lengths_S, dtype=np.int64)])  # [0, 5, 8, 12]
    listed_borders_E = sequence_borders[index.document_index_E]  # [0, 5, 5, 8, 12]
    borders, times_listed = np.unique(listed_borders_E, return_counts=True)  # [0, 5, 8, 12] and [1, 2, 1, 1]

    # A marked document begins at a border that is listed twice, and ends at the next border.
    begins_marked = times_listed > 1  # [F, T, F, F]
    ends_marked = np.roll(begins_marked, 1)  # [F, F, T, F]
    is_end = borders > 0  # every border but the shard's start ends a document
    return borders[is_end], ends_marked[is_end]


def _map_tokens(path: Path, dtype: TokenType, size_bytes: int) -> NDArray[np.integer]:
    if not size_bytes:
        return np.zeros(0, dtype)  # an empty file cannot be mapped
    return np.memmap(path, dtype, "r")

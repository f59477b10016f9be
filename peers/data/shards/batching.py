"""Reads the text of a corpus in batches, and tokenizes them on all cores, for `writing.py` to store.

The input is read in *pieces* (`pieces.py`), which are documents or parts of long ones. A conversation is always a
single piece, and imported pieces are tokens already (`importing.py`). One thread reads, while the tokenizer encodes two
batches at a time. Batches come out in the text's order, so the result does not depend on the number of cores.

A batch never mixes data sets, or plain text and conversations, because those go into separate files of tokens
(*shards*). Conversations are recognised by their `dtype`, which is `CHAT_TOKEN_TYPE`.

Shapes: T tokens of P pieces.
"""

from collections import deque
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import cast

import numpy as np
from numpy.typing import NDArray

from peers.data import chat
from peers.data.duplicates import Duplicates
from peers.data.gather import DataFile, Parts
from peers.data.shards.chat_files import ChatFile, ConversationsError, Row, encode_rows
from peers.data.shards.encoding import Encoded, Encoding, TokenizerEncoding
from peers.data.shards.importing import ImportedFile, Importer, TokenPart
from peers.data.shards.layout import CHAT_TOKEN_TYPE, TokenType
from peers.data.shards.pieces import DocumentPart, OnProgress, TextFile, pieces_of
from peers.data.shards.position import PackPosition, PackTally
from peers.documents.remarks import Remarks
from swarm.errors import DataError

_BATCH_BYTES = 2**21
"""The amount of text that is encoded together. The tokenizer needs up to 150 times as much memory."""
_MIN_BATCH_BYTES = 2**12
_CHAT_BATCH_BYTES = 2**18
"""The same for conversations. Rendering takes most of their time, so larger batches would only take more memory."""
_PIECE_OVERHEAD_BYTES = 16
"""This is added to each piece's size, since even the shortest row takes memory."""
_CONCURRENT_BATCHES = 2
"""With two batches in the tokenizer, cores that have finished one can continue with the other."""
Piece = DocumentPart | Row | TokenPart


@dataclass(frozen=True)
class Packing:
    """A packing job: the input files, the encoding to apply, and the counters for notices about the data."""

    files: Sequence[TextFile]
    """The input, in the order of `sort_by_dataset`."""
    encoding: Encoding
    max_tokens: int | None = None
    remarks: Remarks = field(default_factory=Remarks)
    """Receives the rows that are skipped."""
    tokenizer: Path | None = None
    """The folder of the encoding's tokenizer, for its chat template, or None if tokens are bytes."""
    held_out: Sequence[DataFile] = ()
    """The files for evaluation. Copies of their documents are not packed."""
    held_out_tokens: Sequence[ImportedFile] = ()
    """The same, for those that hold Megatron's tokens."""
    digests: Path | str = ""
    """A file that keeps the documents' digests across interruptions."""
    chat_tally: chat.ConversationTally = field(default_factory=chat.ConversationTally)
    """Counts the skipped and cut conversations. For those before an interruption, it does not know the files."""

    def __post_init__(self) -> None:
        self.remarks.check = self.model

    @cached_property
    def model(self) -> chat.ModelCheck:
        """The check of rows against the tokenizer, which also holds its chat template."""
        return chat.ModelCheck(self.tokenizer)

    @cached_property
    def importer(self) -> Importer:
        """The reader of imported files."""
        assert isinstance(self.encoding, TokenizerEncoding), "tokens are imported only with their tokenizer"
        return Importer(self.encoding)

    @property
    def datasets(self) -> list[str]:
        """The names of the data sets, in the order in which they are packed."""
        return list(dict.fromkeys(text.file.dataset for text in self.files))


@dataclass
class Batch:
    """Consecutive pieces of one data set, which are all plain text, all rows of conversations or all imported."""

    source: int
    """The index of the data set."""
    dtype: TokenType
    is_imported: bool
    pieces: list[Piece] = field(default_factory=list[Piece])
    files_P: list[int] = field(default_factory=list[int])
    """The index of each piece's file."""
    last_file_pieces: int = 0
    """The number of pieces of the last file, in this batch and earlier ones."""
    size_bytes: int = 0

    def add(self, piece: Piece, file_index: int, piece_number: int) -> None:
        self.pieces.append(piece)
        self.files_P.append(file_index)
        self.last_file_pieces = piece_number
        self.size_bytes += _text_bytes(piece) + _PIECE_OVERHEAD_BYTES


@dataclass(frozen=True)
class EncodedBatch:
    """The tokens of a batch as a shard holds them, including the special tokens around documents."""

    tokens_T: NDArray[np.integer]
    ends_P: NDArray[np.int64]
    """The offset at which each piece's tokens end."""
    ends_document_P: NDArray[np.bool_]
    """Whether a document ends with the piece."""
    tally: PackTally
    chat_tally: chat.ConversationTally = field(default_factory=chat.ConversationTally)


def read_batches(
    packing: Packing, start: PackPosition, progress: OnProgress, duplicates: Duplicates
) -> Iterator[Batch]:
    """Read the pieces from `start` onwards, and group them into batches."""
    # Under a low limit on tokens, batches are small, so that little is read or downloaded in vain.
    wanted_bytes = packing.max_tokens // 2 if packing.max_tokens else _BATCH_BYTES
    text_batch_bytes = min(_BATCH_BYTES, max(_MIN_BATCH_BYTES, wanted_bytes))
    chat_batch_bytes = min(text_batch_bytes, _CHAT_BATCH_BYTES)
    text_dtype = packing.encoding.dtype
    sources = {name: source for source, name in enumerate(packing.datasets)}

    batch: Batch | None = None
    for file_index, text in enumerate(packing.files[start.file :], start.file):
        source = sources[text.file.dataset]
        is_imported = isinstance(text, ImportedFile)
        already_packed = start.pieces if file_index == start.file else 0
        duplicates.file_number = file_index
        pieces = islice(_read_pieces(text, packing, progress, duplicates), already_packed, None)
        for piece_number, piece in enumerate(pieces, already_packed + 1):
            is_text = is_imported or isinstance(piece, DocumentPart)
            dtype = text_dtype if is_text else CHAT_TOKEN_TYPE
            if batch is not None and (batch.source, batch.dtype, batch.is_imported) != (source, dtype, is_imported):
                yield batch
                batch = None
            if batch is None:
                batch = Batch(source, dtype, is_imported)

            batch.add(piece, file_index, piece_number)
            if batch.size_bytes >= (text_batch_bytes if is_text else chat_batch_bytes):
                yield batch
                batch = None
    if batch is not None:
        yield batch


def _read_pieces(text: TextFile, packing: Packing, progress: OnProgress, duplicates: Duplicates) -> Iterator[Piece]:
    """Yield a file's pieces of text or its rows of conversations, without the duplicates that must be dropped."""

    def parts_without_duplicates(on_progress: OnProgress, remarks: Remarks | None) -> Parts:
        # The filter may read the file twice. Only the first reading reports progress, so that the file counts once.
        progress_by_reading: list[OnProgress] = [on_progress, lambda _: None]
        return duplicates.parts(text.file, lambda: text.parts(progress_by_reading.pop(0), remarks))

    try:
        if isinstance(text, ImportedFile):
            yield from packing.importer.pieces(text, progress, packing.remarks, duplicates)
        elif isinstance(text, ChatFile):
            yield from duplicates.rows(text.file, text.rows(progress, packing.remarks))
        else:
            filtered = replace(text, parts=parts_without_duplicates)
            yield from pieces_of(filtered, packing.encoding.separator, progress, packing.remarks)
    except ConversationsError as chat_file:  # a file on the hub reveals its kind only when it is read
        yield from duplicates.rows(text.file, chat_file.rows(progress, packing.remarks))


def _text_bytes(piece: Piece) -> int:
    if isinstance(piece, TokenPart):
        return len(piece.tokens_T)  # A token counts as one byte, because copying it is cheap.
    if isinstance(piece, DocumentPart):
        return len(piece.text)
    return piece.text_bytes if isinstance(piece, chat.Conversation) else 0


def encode_batches(batches: Iterator[Batch], packing: Packing) -> Generator[tuple[Batch, EncodedBatch]]:
    """Encode batches in worker threads, and yield them in order. An error in a file is raised after earlier batches."""
    pending: deque[tuple[Batch, Future[EncodedBatch]]] = deque()
    read_error: DataError | None = None
    pool = ThreadPoolExecutor(_CONCURRENT_BATCHES)
    try:
        try:
            for batch in batches:
                pending.append((batch, pool.submit(_encode_batch, batch, packing)))
                if len(pending) > _CONCURRENT_BATCHES:
                    oldest, future = pending.popleft()
                    yield oldest, future.result()
        except DataError as error:
            read_error = error
        for batch, future in pending:
            yield batch, future.result()
        if read_error is not None:
            raise read_error
    finally:
        pool.shutdown(cancel_futures=True)


def _encode_batch(batch: Batch, packing: Packing) -> EncodedBatch:
    if batch.is_imported:
        return _join_imported(cast("list[TokenPart]", batch.pieces), packing.encoding)
    if batch.dtype != CHAT_TOKEN_TYPE:
        return _encode_text(cast("list[DocumentPart]", batch.pieces), packing.encoding)

    chat_tally = chat.ConversationTally()
    file_names = [packing.files[index].file.name for index in batch.files_P]
    tokens_T, ends_P = encode_rows(packing.model.template, cast("list[Row]", batch.pieces), file_names, chat_tally)
    tally = PackTally(conversations={cause.value: count for cause, count in chat_tally.counts.items()})
    return EncodedBatch(tokens_T, ends_P, np.ones(len(ends_P), np.bool_), tally, chat_tally)


def _encode_text(pieces: Sequence[DocumentPart], encoding: Encoding) -> EncodedBatch:
    encoded = encoding.encode(pieces)
    tally = PackTally(
        text_bytes=sum(len(piece.text) for piece in pieces),
        lost_bytes=encoded.lost_bytes,
        unknown_tokens=encoded.unknown_tokens,
        separators=sum(piece.separators for piece in pieces),
        ignored_ends=sum(piece.ignored_ends for piece in pieces),
    )
    return _add_special_tokens(encoded, pieces, encoding, tally)


def _join_imported(pieces: Sequence[TokenPart], encoding: Encoding) -> EncodedBatch:
    tokens_T = np.concatenate([piece.tokens_T for piece in pieces], dtype=np.int32)
    lengths_P = np.array([len(piece.tokens_T) for piece in pieces], np.int64)
    return _add_special_tokens(Encoded(tokens_T, lengths_P), pieces, encoding, PackTally())


def _add_special_tokens(
    encoded: Encoded, pieces: Sequence[DocumentPart | TokenPart], encoding: Encoding, tally: PackTally
) -> EncodedBatch:
    """Return the pieces' tokens with the BOS token, if any, before each document and the boundary token after it."""
    has_bos_P = np.array([piece.begins for piece in pieces]) & (encoding.bos is not None)
    ends_document_P = np.array([piece.ends for piece in pieces])
    lengths_P = encoded.lengths_P + has_bos_P + ends_document_P  # each flag adds one token
    ends_P = np.cumsum(lengths_P)
    bos_offsets = (ends_P - lengths_P)[has_bos_P]
    boundary_offsets = ends_P[ends_document_P] - 1

    is_text_T = np.ones(ends_P[-1], np.bool_)
    is_text_T[bos_offsets] = False
    is_text_T[boundary_offsets] = False
    tokens_T = np.empty(ends_P[-1], np.int32)
    tokens_T[is_text_T] = encoded.tokens_T
    tokens_T[bos_offsets] = encoding.bos or 0
    tokens_T[boundary_offsets] = encoding.boundary
    return EncodedBatch(tokens_T, ends_P, ends_document_P, tally)


def cut_at_limit(encoded: EncodedBatch, max_tokens: int, dtype: TokenType, boundary: int) -> EncodedBatch:
    """Return the pieces of a batch up to the one that reaches `max_tokens`. The batch's arrays are changed in place.

    `boundary` is the token that ends a document. `tokens_T` keeps its length, since `ends_P` decides what is written.
    """
    last = int(np.searchsorted(encoded.ends_P, max_tokens))
    ends_P = encoded.ends_P[: last + 1]
    ends_document_P = encoded.ends_document_P[: last + 1]
    if dtype != CHAT_TOKEN_TYPE:
        # End the document exactly at the limit.
        encoded.tokens_T[max_tokens - 1] = boundary
        ends_P[last] = max_tokens
        ends_document_P[last] = True
    elif ends_P[last] > max_tokens:
        # A conversation is kept whole or not at all.
        ends_P[last] = ends_P[last - 1] if last else 0
    return replace(encoded, ends_P=ends_P, ends_document_P=ends_document_P)

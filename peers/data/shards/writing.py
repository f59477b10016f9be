"""Tokenizes text and writes it as the shards of a corpus, with its manifest and its policy. This is called *packing*.

A *shard* is a file of tokens with an index of its documents. The *manifest* lists the shards, and the *policy* gives
each data set a label that says how it may be used.

The input is read in *pieces* (`pieces.py`), which are documents or parts of long ones, and these are grouped into
batches. A conversation is always a single piece. One thread reads and writes, while the tokenizer encodes two batches
at a time on all cores. Batches are written in the text's order, so the shards do not depend on the number of cores.

Every shard holds text of a single data set, so that every token's label is known. Conversations have shards of their
own.

Shapes: T tokens of P pieces.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import Any, cast

import msgspec
import numpy as np
import tomli_w
from numpy.typing import NDArray

from peers.data import chat
from peers.data.duplicates import Duplicates
from peers.data.formats.remarks import Remarks
from peers.data.gather import DataFile, Parts
from peers.data.shards.chat_files import ChatFile, ConversationsError, Row, encode_rows
from peers.data.shards.encoding import Encoding
from peers.data.shards.held_out import find_duplicated
from peers.data.shards.layout import CHAT_TOKEN_TYPE, Shard, ShardWriter, TokenType, mark_duplicated
from peers.data.shards.manifest import MANIFEST_NAME, Corpus, ShardEntry, Source, encode_manifest, shard_digest
from peers.data.shards.pieces import DocumentPart, OnProgress, TextFile, pieces_of
from peers.data.shards.position import PackPosition, PackTally
from swarm.errors import DataError
from swarm.sovereignty.files.formats import TOKENS_SUFFIX
from swarm.sovereignty.policy import POLICY_NAME, Dataset, Policy
from swarm.storage.disk import sync_folder
from swarm.versioning import serialization

SHARD_TOKENS = 2**25
"""The number of tokens in a full shard, which is 64 MiB if a token takes two bytes."""
_BATCH_BYTES = 2**21
"""The amount of text that is encoded together. The tokenizer needs up to 150 times as much memory."""
_MIN_BATCH_BYTES = 2**12
_CHAT_BATCH_BYTES = 2**18
"""The same for conversations. Rendering takes most of their time, so larger batches would only take more memory."""
_PIECE_OVERHEAD_BYTES = 16
"""This is added to each piece's size, since even the shortest row takes memory."""
_CONCURRENT_BATCHES = 2
"""With two batches in the tokenizer, cores that have finished one can continue with the other."""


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

    @property
    def datasets(self) -> list[str]:
        """The names of the data sets, in the order in which they are packed."""
        return list(dict.fromkeys(text.file.dataset for text in self.files))


@dataclass
class _Batch:
    """Consecutive pieces of one data set, which are either all plain text or all rows of conversations."""

    source: int
    """The index of the data set."""
    kind: TokenType
    pieces: list[DocumentPart | Row] = field(default_factory=list[DocumentPart | Row])
    files_P: list[int] = field(default_factory=list[int])
    """The index of each piece's file."""
    last_file_pieces: int = 0
    """The number of pieces of the last file, in this batch and earlier ones."""
    size_bytes: int = 0

    def add(self, piece: DocumentPart | Row, file_index: int, piece_number: int) -> None:
        self.pieces.append(piece)
        self.files_P.append(file_index)
        self.last_file_pieces = piece_number
        self.size_bytes += _text_bytes(piece) + _PIECE_OVERHEAD_BYTES


@dataclass(frozen=True)
class _EncodedBatch:
    """The tokens of a batch as a shard holds them, including the special tokens around documents."""

    tokens_T: NDArray[np.integer]
    ends_P: NDArray[np.int64]
    """The offset at which each piece's tokens end."""
    closes_P: NDArray[np.bool_]
    """Whether a document ends with the piece."""
    tally: PackTally
    chat_tally: chat.ConversationTally = field(default_factory=chat.ConversationTally)


def sort_by_dataset(files: Sequence[TextFile]) -> list[TextFile]:
    """Return the files in the order in which they are packed: by data set, and within each, conversations last."""
    return sorted(files, key=lambda text: (text.file.dataset, isinstance(text, ChatFile)))


def write_shards(
    folder: Path,
    packing: Packing,
    start: PackPosition,
    progress: OnProgress,
    on_position: Callable[[PackPosition], None] | None = None,
) -> PackPosition:
    """Pack the text from `start` onwards, and return the final position, at which all shards are finished.

    Args:
        progress: called with numbers of bytes read.
        on_position: called with the position after each batch, once the tokens before it are synced to the disk.

    Raises:
        DataError: a file cannot be read.
        ModelError: conversations need a chat template, and the tokenizer has none.
        OSError: the shards cannot be written.
    """
    tally = start.tally
    packing.chat_tally.update(chat.ConversationTally(tally.conversations))
    tokens_left = None if packing.max_tokens is None else packing.max_tokens - start.tokens
    end_file = len(packing.files)
    duplicates = Duplicates(packing.remarks, packing.held_out, packing.digests, start.file)
    current_file = start.file

    with (
        closing(duplicates),
        closing(_Shards(folder, start)) as shards,
        closing(_encode_batches(_read_batches(packing, start, progress, duplicates), packing)) as batches,
    ):
        for batch, encoded in batches:
            tally += encoded.tally
            packing.chat_tally.update(encoded.chat_tally)
            if tokens_left is not None and len(encoded.tokens_T) >= tokens_left:
                last_batch = _cut_at_limit(encoded, tokens_left, batch.kind, packing.encoding.boundary)
                shards.add(batch, last_batch)
                end_file = batch.files_P[len(last_batch.ends_P) - 1]
                break

            shards.add(batch, encoded)
            if tokens_left is not None:
                tokens_left -= len(encoded.tokens_T)
            if on_position is not None:
                # The current file is read again after an interruption, so only finished files need saved digests.
                if batch.files_P[-1] > current_file:
                    duplicates.save()
                current_file = batch.files_P[-1]
                on_position(shards.sync(current_file, batch.last_file_pieces, tally))

        shards.finish()
        tally = msgspec.structs.replace(tally, unscored=shards.mark_duplicates())
        return shards.sync(end_file, 0, tally)


def write_manifest_and_policy(
    folder: Path, packing: Packing, end: PackPosition, rules: Policy, *, name: str, tokenizer: str
) -> Corpus:
    """Write the manifest and the policy beside the finished shards, and return the manifest.

    Args:
        end: the position that `write_shards` returned.
        rules: the policy that names the data set of each file.
        name: the name of the corpus, for people.
        tokenizer: the digest of the tokenizer's files; empty if tokens are bytes.

    Raises:
        OSError, StateError: the files cannot be written.
        DataError: there is no text.
    """
    if not end.shards:
        causes = (*packing.chat_tally.anonymous_lines, *packing.remarks.anonymous_lines)
        raise DataError("; ".join(("there is no text to pack", *causes)))

    datasets = {dataset.name: dataset for dataset in rules.datasets}
    packed_names = packing.datasets[: end.shards[-1].source + 1]
    sources = [datasets[dataset_name] for dataset_name in packed_names]
    corpus = Corpus(
        name=name,
        vocabulary=packing.encoding.size,
        boundary=packing.encoding.boundary,
        tokens_are=packing.encoding.kind,
        tokenizer=tokenizer,
        sources=msgspec.convert(sources, tuple[Source, ...], from_attributes=True),
        shards=end.shards,
    )
    (folder / MANIFEST_NAME).write_bytes(encode_manifest(corpus))
    (folder / POLICY_NAME).write_text(_policy_for_shards(rules, sources), encoding="utf-8")
    sync_folder(folder)
    return corpus


def open_shard_name(position: PackPosition) -> str:
    """Return the name of the shard that is open at a position, or that comes next."""
    return _next_shard_name(position.shards, position.source)


def _read_batches(
    packing: Packing, start: PackPosition, progress: OnProgress, duplicates: Duplicates
) -> Iterator[_Batch]:
    """Read the pieces from `start` onwards, and group them into batches."""
    # Under a low limit on tokens, batches are small, so that little is read or downloaded in vain.
    wanted_bytes = packing.max_tokens // 2 if packing.max_tokens else _BATCH_BYTES
    text_batch_bytes = min(_BATCH_BYTES, max(_MIN_BATCH_BYTES, wanted_bytes))
    chat_batch_bytes = min(text_batch_bytes, _CHAT_BATCH_BYTES)
    text_kind = packing.encoding.kind
    sources = {name: source for source, name in enumerate(packing.datasets)}

    batch: _Batch | None = None
    for file_index, text in enumerate(packing.files[start.file :], start.file):
        source = sources[text.file.dataset]
        already_packed = start.pieces if file_index == start.file else 0
        duplicates.file_number = file_index
        pieces = islice(_read_pieces(text, packing, progress, duplicates), already_packed, None)
        for piece_number, piece in enumerate(pieces, already_packed + 1):
            is_text = isinstance(piece, DocumentPart)
            kind = text_kind if is_text else CHAT_TOKEN_TYPE
            if batch is not None and (batch.source != source or batch.kind != kind):
                yield batch
                batch = None
            if batch is None:
                batch = _Batch(source, kind)

            batch.add(piece, file_index, piece_number)
            if batch.size_bytes >= (text_batch_bytes if is_text else chat_batch_bytes):
                yield batch
                batch = None
    if batch is not None:
        yield batch


def _read_pieces(
    text: TextFile, packing: Packing, progress: OnProgress, duplicates: Duplicates
) -> Iterator[DocumentPart | Row]:
    """Yield a file's pieces of text or its rows of conversations, without the duplicates that must be dropped."""

    def parts_without_duplicates(on_progress: OnProgress, remarks: Remarks | None) -> Parts:
        # The filter may read the file twice. Only the first reading reports progress, so that the file counts once.
        listeners: list[OnProgress] = [on_progress, lambda _: None]
        return duplicates.parts(text.file, lambda: text.parts(listeners.pop(0), remarks))

    try:
        if isinstance(text, ChatFile):
            yield from duplicates.rows(text.file, text.rows(progress, packing.remarks))
        else:
            filtered = replace(text, parts=parts_without_duplicates)
            yield from pieces_of(filtered, packing.encoding.separator, progress, packing.remarks)
    except ConversationsError as chat_file:  # a file on the hub reveals its kind only when it is read
        yield from duplicates.rows(text.file, chat_file.rows(progress, packing.remarks))


def _text_bytes(piece: DocumentPart | Row) -> int:
    if isinstance(piece, DocumentPart):
        return len(piece.text)
    return piece.text_bytes if isinstance(piece, chat.Conversation) else 0


def _encode_batches(batches: Iterator[_Batch], packing: Packing) -> Generator[tuple[_Batch, _EncodedBatch]]:
    """Encode batches in worker threads, and yield them in order. An error in a file is raised after earlier batches."""
    pending: deque[tuple[_Batch, Future[_EncodedBatch]]] = deque()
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


def _encode_batch(batch: _Batch, packing: Packing) -> _EncodedBatch:
    if batch.kind != CHAT_TOKEN_TYPE:
        return _encode_text(cast("list[DocumentPart]", batch.pieces), packing.encoding)

    chat_tally = chat.ConversationTally()
    file_names = [packing.files[index].file.name for index in batch.files_P]
    tokens_T, ends_P = encode_rows(packing.model.template, cast("list[Row]", batch.pieces), file_names, chat_tally)
    tally = PackTally(conversations={cause.value: count for cause, count in chat_tally.counts.items()})
    return _EncodedBatch(tokens_T, ends_P, np.ones(len(ends_P), np.bool_), tally, chat_tally)


def _encode_text(pieces: Sequence[DocumentPart], encoding: Encoding) -> _EncodedBatch:
    """Encode pieces of plain text, with the BOS token, if any, before each document and the boundary token after it."""
    encoded = encoding.encode(pieces)
    has_bos_P = np.array([piece.begins for piece in pieces]) & (encoding.bos is not None)
    closes_P = np.array([piece.ends for piece in pieces])
    lengths_P = encoded.lengths_P + has_bos_P + closes_P  # each flag adds one token
    ends_P = np.cumsum(lengths_P)
    bos_offsets = (ends_P - lengths_P)[has_bos_P]
    boundary_offsets = ends_P[closes_P] - 1

    is_text_T = np.ones(ends_P[-1], np.bool_)
    is_text_T[bos_offsets] = False
    is_text_T[boundary_offsets] = False
    tokens_T = np.empty(ends_P[-1], np.int32)
    tokens_T[is_text_T] = encoded.tokens_T
    tokens_T[bos_offsets] = encoding.bos or 0
    tokens_T[boundary_offsets] = encoding.boundary

    tally = PackTally(
        text_bytes=sum(len(piece.text) for piece in pieces),
        lost_bytes=encoded.lost_bytes,
        unknown_tokens=encoded.unknown_tokens,
        separators=sum(piece.separators for piece in pieces),
        idle_ends=sum(piece.idle_ends for piece in pieces),
    )
    return _EncodedBatch(tokens_T, ends_P, closes_P, tally)


def _cut_at_limit(encoded: _EncodedBatch, max_tokens: int, kind: TokenType, boundary: int) -> _EncodedBatch:
    """Return the pieces of a batch up to the one that reaches `max_tokens`. The batch's arrays are changed in place.

    `boundary` is the token that ends a document. `tokens_T` keeps its length, since `ends_P` decides what is written.
    """
    last = int(np.searchsorted(encoded.ends_P, max_tokens))
    ends_P = encoded.ends_P[: last + 1]
    closes_P = encoded.closes_P[: last + 1]
    if kind != CHAT_TOKEN_TYPE:
        # End the document exactly at the limit.
        encoded.tokens_T[max_tokens - 1] = boundary
        ends_P[last] = max_tokens
        closes_P[last] = True
    elif ends_P[last] > max_tokens:
        # A conversation is kept whole or not at all.
        ends_P[last] = ends_P[last - 1] if last else 0
    return replace(encoded, ends_P=ends_P, closes_P=closes_P)


class _Shards:
    """The shards of a growing corpus, of which at most one is open for writing. All methods may raise OSError."""

    def __init__(self, folder: Path, start: PackPosition) -> None:
        self._folder = folder
        self._kind: TokenType = start.tokens_are
        self._finished = list(start.shards)
        self._source = start.source
        self._writer = self._open_writer(start.open_tokens, start.open_documents) if start.open_tokens else None

    def add(self, batch: _Batch, encoded: _EncodedBatch) -> None:
        """Append a batch, and begin new shards as needed.

        A shard ends with the piece that fills it. If that is inside a document, the rest counts as another document.
        """
        if (batch.source, batch.kind) != (self._source, self._kind):
            self.finish()
            self._source = batch.source
            self._kind = batch.kind

        ends_P = encoded.ends_P
        first_piece = 0
        start = 0
        while start < ends_P[-1]:
            if self._writer is None:
                self._writer = self._open_writer(0, 0)
            # Write the pieces up to and including the one that fills the shard, or else all that remain.
            free_tokens = SHARD_TOKENS - self._writer.tokens
            filling_piece = int(np.searchsorted(ends_P, start + free_tokens))
            stop_piece = min(len(ends_P), filling_piece + 1)
            end = int(ends_P[stop_piece - 1])

            pieces = slice(first_piece, stop_piece)
            document_ends = ends_P[pieces][encoded.closes_P[pieces]]
            self._writer.extend(encoded.tokens_T[start:end], document_ends - start)
            if self._writer.tokens >= SHARD_TOKENS:
                self.finish()
            first_piece = stop_piece
            start = end

    def finish(self) -> None:
        """Finish the open shard, if there is one."""
        writer = self._writer
        if writer is None:
            return
        writer.close()
        name = _next_shard_name(self._finished, self._source)
        entry = ShardEntry(
            name=name,
            source=self._source,
            tokens=writer.tokens,
            documents=writer.documents,
            digest=shard_digest(self._folder, name),
            targets=Shard(self._folder / name).count_targets() if self._kind == CHAT_TOKEN_TYPE else 0,
        )
        self._finished.append(entry)
        self._writer = None

    def mark_duplicates(self) -> int:
        """Mark the held-out documents that have a duplicate, and return their number. All shards must be finished."""
        if not self._finished:
            return 0
        paths = [self._folder / entry.name for entry in self._finished]
        count = 0
        for index, documents in enumerate(find_duplicated(paths, SHARD_TOKENS)):
            if len(documents):
                entry = self._finished[index]
                mark_duplicated(paths[index], entry.documents, documents)
                self._finished[index] = msgspec.structs.replace(entry, digest=shard_digest(self._folder, entry.name))
                count += len(documents)
        return count

    def sync(self, file: int, pieces: int, tally: PackTally) -> PackPosition:
        """Sync the open shard to the disk, and return the position after its last token."""
        writer = self._writer
        if writer is not None:
            writer.sync()
        return PackPosition(
            file=file,
            pieces=pieces,
            shards=tuple(self._finished),
            source=self._source,
            tokens_are=self._kind,
            open_tokens=writer.tokens if writer else 0,
            open_documents=writer.documents if writer else 0,
            tally=tally,
        )

    def close(self) -> None:
        """Close the files of the open shard without finishing it."""
        if self._writer is not None:
            self._writer.release()

    def _open_writer(self, tokens: int, documents: int) -> ShardWriter:
        path = self._folder / _next_shard_name(self._finished, self._source)
        return ShardWriter(path, self._kind, tokens, documents)


def _next_shard_name(finished: Sequence[ShardEntry], source: int) -> str:
    number = sum(1 for shard in finished if shard.source == source)
    return f"shard-{source}-{number:06d}"


def _policy_for_shards(rules: Policy, sources: Sequence[Dataset]) -> str:
    """Return the text's policy, rewritten to label the shards, so that a corpus is a data folder like any other."""
    tables: dict[str, Any] = {"version": rules.version, "isolation": rules.isolation}
    if rules.figures_to:
        tables["figures_to"] = list(rules.figures_to)
    if rules.dp is not None:
        tables["dp"] = serialization.to_builtins(rules.dp)

    tables["dataset"] = []
    for source, dataset in enumerate(sources):
        pattern = f"shard-{source}-*{TOKENS_SUFFIX}"
        packed = msgspec.structs.replace(dataset, files=(pattern,), encoding="", field="text", drop_duplicates=False)
        tables["dataset"].append(serialization.to_builtins(packed))
    return tomli_w.dumps(tables)

"""Writes the shards of a corpus, with its manifest and its policy.

One thread reads and writes, while the tokenizer encodes two batches on all cores. Batches are written in the order of
the text, so the shards are the same for any number of cores. Every shard holds text of one data set, so that every
token's label is known. Conversations have shards of their own, and each is one piece.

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
from peers.data.shards.layout import CONVERSATIONS, Shard, ShardWriter, TokenType, mark_copied
from peers.data.shards.manifest import MANIFEST_NAME, Corpus, ShardEntry, Source, encode_manifest, shard_digest
from peers.data.shards.pieces import DocumentPart, OnProgress, TextFile, pieces_of
from peers.data.shards.position import PackPosition, PackTally
from swarm.errors import DataError
from swarm.sovereignty.files.formats import TOKENS_SUFFIX
from swarm.sovereignty.policy import POLICY_NAME, Dataset, Policy
from swarm.storage.disk import sync_folder
from swarm.versioning import serialization

SHARD_TOKENS = 2**25
"""Tokens of a full shard: 64 MiB if a token takes two bytes."""
_BATCH_BYTES = 2**21
"""Text that is encoded together. The tokenizer needs up to 150 times as much memory."""
_CHAT_BATCH_BYTES = 2**18
"""Rendering takes most of a conversation's time, so larger batches would only take more memory."""
_BYTES_A_PIECE = 16
"""Added to each piece's size, since even the shortest row takes memory."""
_AT_ONCE = 2
"""Batches with the tokenizer: cores that have finished one go on with the other."""


@dataclass(frozen=True)
class Packing:
    """Text, and the tokens that it is to become."""

    files: Sequence[TextFile]
    """In the order of `sort_by_dataset`."""
    encoding: Encoding
    max_tokens: int | None = None
    remarks: Remarks = field(default_factory=Remarks)
    """Gets the rows that are skipped."""
    tokenizer: Path | None = None
    """The folder of the encoding's tokenizer, for its chat template; None where tokens are bytes."""
    held_out: Sequence[DataFile] = ()
    """Files for evaluation, whose documents are not packed."""
    digests: Path | str = ""
    """A file that keeps the documents' digests across interruptions."""
    fates: chat.ConversationTally = field(default_factory=chat.ConversationTally)
    """Gets the conversations that are skipped or cut. Those before a mark are counted without their files."""

    def __post_init__(self) -> None:
        self.remarks.check = self.model

    @cached_property
    def model(self) -> chat.ModelCheck:
        return chat.ModelCheck(self.tokenizer)

    @property
    def datasets(self) -> list[str]:
        return list(dict.fromkeys(text.file.dataset for text in self.files))


@dataclass(frozen=True)
class _Batch:
    """Pieces of one data set: all of plain text, or all rows of conversations."""

    pieces: list[DocumentPart | Row]
    source: int
    kind: TokenType
    files_P: list[int]
    """Place of each piece's file."""
    read: int
    """Pieces of the last file, in this batch and before."""


@dataclass(frozen=True)
class _Framed:
    """The tokens of a batch, as a shard holds them."""

    tokens_T: NDArray[np.integer]
    ends_P: NDArray[np.int64]
    closes_P: NDArray[np.bool_]
    """Whether a document ends with the piece."""
    tally: PackTally
    fates: chat.ConversationTally = field(default_factory=chat.ConversationTally)


def sort_by_dataset(files: Sequence[TextFile]) -> list[TextFile]:
    """The files in the order in which they are packed."""
    return sorted(files, key=lambda text: (text.file.dataset, isinstance(text, ChatFile)))


def write_shards(
    folder: Path,
    packing: Packing,
    mark: PackPosition,
    progress: OnProgress,
    reached: Callable[[PackPosition], None] | None = None,
) -> PackPosition:
    """Packs the text behind a mark. Returns the last mark, at which all shards are finished.

    Args:
        progress: called with numbers of bytes read.
        reached: called with further marks, once the tokens before them are synced to the disk.

    Raises:
        DataError: a file cannot be read.
        ModelError: conversations need a chat template, and the tokenizer has none.
        OSError: the disk refuses.
    """
    tally, last_file = mark.tally, len(packing.files)
    packing.fates.update(chat.ConversationTally(tally.conversations))
    left = None if packing.max_tokens is None else packing.max_tokens - mark.tokens
    duplicates, saved = Duplicates(packing.remarks, packing.held_out, packing.digests, mark.file), mark.file
    with (
        closing(duplicates),
        closing(_Shards(folder, mark)) as shards,
        closing(_encoded(_batches(packing, mark, progress, duplicates), packing)) as batches,
    ):
        for batch, found in batches:
            tokens_T, ends_P, closes_P = found.tokens_T, found.ends_P, found.closes_P
            tally += found.tally
            packing.fates.update(found.fates)
            if left is not None and len(tokens_T) >= left:
                last = int(np.searchsorted(ends_P, left))
                if batch.kind != CONVERSATIONS:
                    tokens_T[left - 1], ends_P[last], closes_P[last] = packing.encoding.boundary, left, True
                elif ends_P[last] > left:  # no part of a conversation is kept
                    ends_P[last] = ends_P[last - 1] if last else 0
                shards.add(batch, tokens_T, ends_P[: last + 1], closes_P[: last + 1])
                last_file = batch.files_P[last]
                break
            shards.add(batch, tokens_T, ends_P, closes_P)
            left = None if left is None else left - len(tokens_T)
            if reached is not None:
                if saved < (saved := batch.files_P[-1]):  # the open file is read again after an interruption
                    duplicates.save()
                reached(shards.synced(batch.files_P[-1], batch.read, tally))
        shards.finish()
        return shards.synced(last_file, 0, msgspec.structs.replace(tally, unscored=shards.mark_copies()))


def write_manifest_and_policy(
    folder: Path, packing: Packing, end: PackPosition, rules: Policy, *, name: str, tokenizer: str
) -> Corpus:
    """Writes manifest and policy beside the finished shards, and returns the manifest.

    Args:
        rules: the policy that names the data set of each file.
        name: name of the corpus, for people.
        tokenizer: digest of the tokenizer's files; empty if tokens are bytes.

    Raises:
        OSError, StateError: the disk refuses.
        DataError: there is no text.
    """
    if not end.shards:
        causes = (*packing.fates.anonymous_lines, *packing.remarks.anonymous_lines)
        raise DataError("; ".join(("there is no text to pack", *causes)))
    datasets = {dataset.name: dataset for dataset in rules.datasets}
    sources = [datasets[each] for each in packing.datasets[: end.shards[-1].source + 1]]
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
    (folder / POLICY_NAME).write_text(_policy(rules, sources), encoding="utf-8")
    sync_folder(folder)
    return corpus


def open_shard_name(mark: PackPosition) -> str:
    """Name of the shard that is open at a mark, or that comes next."""
    return _next_name(mark.shards, mark.source)


def _batches(packing: Packing, mark: PackPosition, progress: OnProgress, duplicates: Duplicates) -> Iterator[_Batch]:
    # Under a low limit, batches are small, so that little is read or downloaded in vain.
    most_bytes = min(_BATCH_BYTES, max(2**12, (packing.max_tokens or 2 * _BATCH_BYTES) // 2))
    sources = {name: source for source, name in enumerate(packing.datasets)}
    pieces: list[DocumentPart | Row] = []
    files_P: list[int] = []
    size = source = read = 0
    kind: TokenType = packing.encoding.kind
    for place, text in enumerate(packing.files[mark.file :], mark.file):
        packed = mark.pieces if place == mark.file else 0
        duplicates.number = place
        rest = islice(_pieces_or_rows(text, packing, progress, duplicates), packed, None)
        for number, piece in enumerate(rest, packed + 1):
            is_text = isinstance(piece, DocumentPart)
            belongs = sources[text.file.dataset], packing.encoding.kind if is_text else CONVERSATIONS
            if pieces and belongs != (source, kind):
                yield _Batch(pieces, source, kind, files_P, read)
                pieces, files_P, size = [], [], 0
            (source, kind), read = belongs, number
            pieces.append(piece)
            files_P.append(place)
            size += _bytes_of(piece) + _BYTES_A_PIECE
            if size >= (most_bytes if is_text else min(most_bytes, _CHAT_BATCH_BYTES)):
                yield _Batch(pieces, source, kind, files_P, read)
                pieces, files_P, size = [], [], 0
    if pieces:
        yield _Batch(pieces, source, kind, files_P, read)


def _pieces_or_rows(
    text: TextFile, packing: Packing, told: OnProgress, seen: Duplicates
) -> Iterator[DocumentPart | Row]:
    def parts(progress: OnProgress, remarks: Remarks | None) -> Parts:
        listeners: list[OnProgress] = [lambda _: None, progress]  # a file that is read twice counts once
        return seen.parts(text.file, lambda: text.parts(listeners.pop(), remarks))

    try:
        if isinstance(text, ChatFile):
            yield from seen.rows(text.file, text.rows(told, packing.remarks))
        else:
            yield from pieces_of(replace(text, parts=parts), packing.encoding.separator, told, packing.remarks)
    except ConversationsError as found:  # a file of the hub tells its kind only when it is read
        yield from seen.rows(text.file, found.rows(told, packing.remarks))


def _bytes_of(piece: DocumentPart | Row) -> int:
    if isinstance(piece, DocumentPart):
        return len(piece.text)
    return piece.text_bytes if isinstance(piece, chat.Conversation) else 0


def _encoded(batches: Iterator[_Batch], packing: Packing) -> Generator[tuple[_Batch, _Framed]]:
    """Each batch with its tokens, in order. A fault in a file is raised after the batches before it."""
    waiting: deque[tuple[_Batch, Future[_Framed]]] = deque()
    fault: DataError | None = None
    pool = ThreadPoolExecutor(_AT_ONCE)
    try:
        try:
            for batch in batches:
                waiting.append((batch, pool.submit(_framed, batch, packing)))
                if len(waiting) > _AT_ONCE:
                    first, found = waiting.popleft()
                    yield first, found.result()
        except DataError as error:
            fault = error
        for batch, found in waiting:
            yield batch, found.result()
        if fault is not None:
            raise fault
    finally:
        pool.shutdown(cancel_futures=True)


def _framed(batch: _Batch, packing: Packing) -> _Framed:
    if batch.kind != CONVERSATIONS:
        return _framed_text(cast("list[DocumentPart]", batch.pieces), packing.encoding)
    fates, files = chat.ConversationTally(), [packing.files[place].file.name for place in batch.files_P]
    tokens_T, ends_P = encode_rows(packing.model.template, cast("list[Row]", batch.pieces), files, fates)
    tally = PackTally(conversations={cause.value: count for cause, count in fates.counts.items()})
    return _Framed(tokens_T, ends_P, np.ones(len(ends_P), np.bool_), tally, fates)


def _framed_text(pieces: Sequence[DocumentPart], encoding: Encoding) -> _Framed:
    """With BOS and boundary around documents."""
    found = encoding.encode(pieces)
    opens_P = np.array([piece.begins for piece in pieces]) & (encoding.bos is not None)
    closes_P = np.array([piece.ends for piece in pieces])
    lengths_P = found.lengths_P + opens_P + closes_P
    ends_P = np.cumsum(lengths_P)
    firsts, lasts = (ends_P - lengths_P)[opens_P], ends_P[closes_P] - 1
    tokens_T, is_text_T = np.empty(ends_P[-1], np.int32), np.ones(ends_P[-1], np.bool_)
    is_text_T[firsts] = is_text_T[lasts] = False
    tokens_T[is_text_T], tokens_T[firsts], tokens_T[lasts] = found.tokens_T, encoding.bos or 0, encoding.boundary
    tally = PackTally(
        text_bytes=sum(len(piece.text) for piece in pieces),
        lost_bytes=found.lost_bytes,
        unknown_tokens=found.unknown_tokens,
        separators=sum(piece.separators for piece in pieces),
        idle_ends=sum(piece.idle_ends for piece in pieces),
    )
    return _Framed(tokens_T, ends_P, closes_P, tally)


class _Shards:
    """Fills one shard after another. All methods raise OSError."""

    def __init__(self, folder: Path, mark: PackPosition) -> None:
        self._folder = folder
        self._kind: TokenType = mark.tokens_are
        self._finished = list(mark.shards)
        self._source = mark.source
        self._writer = self._opened(mark.open_tokens, mark.open_documents) if mark.open_tokens else None

    def add(
        self, batch: _Batch, tokens_T: NDArray[np.integer], ends_P: NDArray[np.int64], closes_P: NDArray[np.bool_]
    ) -> None:
        """A shard ends with the piece that fills it. The rest of an open document counts as another one."""
        if (batch.source, batch.kind) != (self._source, self._kind):
            self.finish()
            self._source, self._kind = batch.source, batch.kind
        first = start = 0
        while start < ends_P[-1]:
            writer = self._writer = self._writer or self._opened(0, 0)
            behind = min(len(ends_P), int(np.searchsorted(ends_P, start + SHARD_TOKENS - writer.tokens)) + 1)
            end = int(ends_P[behind - 1])
            writer.extend(tokens_T[start:end], ends_P[first:behind][closes_P[first:behind]] - start)
            if writer.tokens >= SHARD_TOKENS:
                self.finish()
            first, start = behind, end

    def finish(self) -> None:
        """Finishes the open shard, if there is one."""
        if (writer := self._writer) is None:
            return
        writer.close()
        name = _next_name(self._finished, self._source)
        entry = ShardEntry(
            name=name,
            source=self._source,
            tokens=writer.tokens,
            documents=writer.documents,
            digest=shard_digest(self._folder, name),
            targets=Shard(self._folder / name).count_targets() if self._kind == CONVERSATIONS else 0,
        )
        self._finished.append(entry)
        self._writer = None

    def mark_copies(self) -> int:
        """Marks the held-out documents that have a copy, once all shards are finished. Returns their number."""
        paths, count = [self._folder / entry.name for entry in self._finished], 0
        for place, numbers in enumerate(find_duplicated(paths, SHARD_TOKENS) if paths else ()):
            if len(numbers):
                mark_copied(paths[place], (entry := self._finished[place]).documents, numbers)
                self._finished[place] = msgspec.structs.replace(entry, digest=shard_digest(self._folder, entry.name))
                count += len(numbers)
        return count

    def synced(self, file: int, pieces: int, tally: PackTally) -> PackPosition:
        """Syncs the open shard, and returns the mark behind its last token."""
        if (writer := self._writer) is not None:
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
        if self._writer is not None:
            self._writer.release()

    def _opened(self, tokens: int, documents: int) -> ShardWriter:
        path = self._folder / _next_name(self._finished, self._source)
        return ShardWriter(path, self._kind, tokens, documents)


def _next_name(finished: Sequence[ShardEntry], source: int) -> str:
    return f"shard-{source}-{sum(shard.source == source for shard in finished):06d}"


def _policy(rules: Policy, sources: Sequence[Dataset]) -> str:
    """The policy of the text, rewritten for its shards. So a packed folder is a data folder like any other."""
    tables: dict[str, Any] = {"version": rules.version, "isolation": rules.isolation}
    if rules.figures_to:
        tables["figures_to"] = list(rules.figures_to)
    if rules.dp is not None:
        tables["dp"] = serialization.to_builtins(rules.dp)
    of_shards = {"encoding": "", "field": "text", "drop_duplicates": False}
    tables["dataset"] = [
        serialization.to_builtins(
            msgspec.structs.replace(dataset, files=(f"shard-{source}-*{TOKENS_SUFFIX}",), **of_shards)
        )
        for source, dataset in enumerate(sources)
    ]
    return tomli_w.dumps(tables)

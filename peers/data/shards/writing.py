"""Tokenizes text and writes it as the shards of a corpus, with its manifest and its policy. This is called *packing*.

A *shard* is a file of tokens with an index of its documents. The *manifest* lists the shards, and the *policy* gives
each data set a label that says how it may be used.

`batching.py` supplies the tokens in batches of *pieces*, which are documents, parts of long ones, or conversations.
After each batch, a `PackPosition` says how far packing has come, so that an interrupted command can resume there.

Every shard holds text of a single data set, so that every token's label is known. Conversations have shards of their
own.

Shapes: T tokens of P pieces.
"""

from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import tomli_w

from peers.data import chat
from peers.data.duplicates import Duplicates
from peers.data.shards.batching import Batch, EncodedBatch, Packing, cut_at_limit, encode_batches, read_batches
from peers.data.shards.chat_files import ChatFile
from peers.data.shards.held_out import find_duplicated
from peers.data.shards.layout import CHAT_TOKEN_TYPE, Shard, ShardWriter, TokenType, mark_duplicated
from peers.data.shards.manifest import MANIFEST_NAME, Corpus, ShardEntry, Source, encode_manifest, shard_digest
from peers.data.shards.pieces import OnProgress, TextFile
from peers.data.shards.position import PackPosition, PackTally
from swarm.errors import DataError
from swarm.sovereignty.files.formats import TOKENS_SUFFIX
from swarm.sovereignty.policy import POLICY_NAME, Dataset, Policy
from swarm.storage.disk import sync_folder
from swarm.versioning import serialization

SHARD_TOKENS = 2**25
"""The number of tokens in a full shard, which is 64 MiB if a token takes two bytes."""


def sort_by_dataset(files: Sequence[TextFile]) -> list[TextFile]:
    """Return the files in the order in which they are packed: by data set, and within each, conversations last."""
    return sorted(files, key=lambda text: (text.file.dataset, isinstance(text, ChatFile)))


def write_shards(
    folder: Path,
    packing: Packing,
    start: PackPosition,
    progress: OnProgress,
    on_position: Callable[[PackPosition], None] | None = None,
    on_searched: Callable[[float], None] = lambda _: None,
) -> PackPosition:
    """Pack the text from `start` onwards, and return the final position, at which all shards are finished.

    Args:
        progress: called with numbers of bytes read.
        on_position: called with the position after each batch, once the tokens before it are synced to the disk.
        on_searched: called during the last step, the search for duplicates of held-out documents, with its progress.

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
        closing(encode_batches(read_batches(packing, start, progress, duplicates), packing)) as batches,
    ):
        for imported in packing.held_out_tokens:
            duplicates.hold_out(packing.importer.digests(imported.shard))
        for batch, encoded in batches:
            tally += encoded.tally
            packing.chat_tally.update(encoded.chat_tally)
            if tokens_left is not None and len(encoded.tokens_T) >= tokens_left:
                last_batch = cut_at_limit(encoded, tokens_left, batch.dtype, packing.encoding.boundary)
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
        tally = msgspec.structs.replace(tally, unscored=shards.mark_duplicates(on_searched))
        return shards.sync(end_file, pieces=0, tally=tally)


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
        raise no_text_error(packing)

    datasets = {dataset.name: dataset for dataset in rules.datasets}
    packed_names = packing.datasets[: end.shards[-1].source + 1]
    sources = [datasets[dataset_name] for dataset_name in packed_names]
    corpus = Corpus(
        name=name,
        vocabulary=packing.encoding.size,
        boundary=packing.encoding.boundary,
        tokens_are=packing.encoding.dtype,
        tokenizer=tokenizer,
        sources=msgspec.convert(sources, tuple[Source, ...], from_attributes=True),
        shards=end.shards,
    )
    (folder / MANIFEST_NAME).write_bytes(encode_manifest(corpus))
    (folder / POLICY_NAME).write_text(_policy_for_shards(rules, sources), encoding="utf-8")
    sync_folder(folder)
    return corpus


def no_text_error(packing: Packing) -> DataError:
    """Return the error for a job that has given no tokens, with the causes for which rows were skipped."""
    causes = (*packing.chat_tally.anonymous_lines, *packing.remarks.anonymous_lines)
    return DataError("; ".join(("there is no text to pack", *causes)))


def open_shard_name(position: PackPosition) -> str:
    """Return the name of the shard that is open at a position, or that comes next."""
    return _next_shard_name(position.shards, position.source)


class _Shards:
    """The shards of a growing corpus, of which at most one is open for writing. All methods may raise OSError."""

    def __init__(self, folder: Path, start: PackPosition) -> None:
        self._folder = folder
        self._dtype: TokenType = start.open_dtype
        self._finished = list(start.shards)
        self._source = start.source
        self._writer = self._open_writer(start.open_tokens, start.open_documents) if start.open_tokens else None

    def add(self, batch: Batch, encoded: EncodedBatch) -> None:
        """Append a batch, and begin new shards as needed.

        A shard ends with the piece that fills it. If that is inside a document, the rest counts as another document.
        """
        if (batch.source, batch.dtype) != (self._source, self._dtype):
            self.finish()
            self._source = batch.source
            self._dtype = batch.dtype

        ends_P = encoded.ends_P
        first_piece = 0
        start = 0
        while start < ends_P[-1]:
            if self._writer is None:
                self._writer = self._open_writer(tokens=0, documents=0)
            # Write the pieces up to and including the one that fills the shard, or else all that remain.
            free_tokens = SHARD_TOKENS - self._writer.tokens
            filling_piece = int(np.searchsorted(ends_P, start + free_tokens))
            stop_piece = min(len(ends_P), filling_piece + 1)
            end = int(ends_P[stop_piece - 1])

            pieces = slice(first_piece, stop_piece)
            document_ends = ends_P[pieces][encoded.ends_document_P[pieces]]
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
            targets=Shard(self._folder / name).count_targets() if self._dtype == CHAT_TOKEN_TYPE else 0,
        )
        self._finished.append(entry)
        self._writer = None

    def mark_duplicates(self, on_searched: Callable[[float], None]) -> int:
        """Mark the held-out documents that have a duplicate, and return their number. All shards must be finished."""
        if not self._finished:
            return 0
        paths = [self._folder / entry.name for entry in self._finished]
        count = 0
        for index, documents in enumerate(find_duplicated(paths, SHARD_TOKENS, on_searched)):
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
            open_dtype=self._dtype,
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
        return ShardWriter(path, self._dtype, tokens, documents)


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
        packed = msgspec.structs.replace(
            dataset, files=(pattern,), exclude=(), encoding="", field="text", drop_duplicates=False
        )
        tables["dataset"].append(serialization.to_builtins(packed))
    return tomli_w.dumps(tables)

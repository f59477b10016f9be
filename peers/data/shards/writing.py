"""Writes the shards of a corpus, with its manifest and its policy, into an empty folder.

Every shard holds text of one data set, so that every token's label is known.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import tomli_w
from numpy.typing import NDArray

from peers.data.gather import DataFile, parts_of
from peers.data.shards.encoding import Encoding
from peers.data.shards.layout import ShardWriter
from peers.data.shards.manifest import MANIFEST_NAME, Corpus, ShardEntry, Source, encoded, shard_digest
from swarm import growing
from swarm.errors import DataError
from swarm.sovereignty.formats import TOKENS_SUFFIX
from swarm.sovereignty.policy import POLICY_NAME, Dataset, Policy
from swarm.state.disk import sync_folder

SHARD_TOKENS = 2**25
"""Tokens of a full shard: 64 MiB if a token takes two bytes."""
_PIECE_BYTES = 2**20
"""Longer documents are encoded in pieces of this size, cut at a line end or a space."""
_BATCH_BYTES = 2**23
"""Text that is encoded together."""

Told = Callable[[int], None]


def write_corpus(
    folder: Path,
    files: Sequence[DataFile],
    rules: Policy,
    encoding: Encoding,
    *,
    name: str,
    tokenizer: str,
    progress: Told,
) -> Corpus:
    """Writes all text of some files, and returns the manifest.

    Args:
        folder: empty except for the tokenizer.
        rules: the policy that names the data set of each file.
        name: name of the corpus, for people.
        tokenizer: digest of the tokenizer's files; empty if tokens are bytes.
        progress: called with the number of bytes read.

    Raises:
        DataError: a file cannot be read, or there is no text.
        OSError: the disk refuses.
    """
    datasets = {dataset.name: dataset for dataset in rules.datasets}
    sources: list[Dataset] = []
    shards: list[ShardEntry] = []
    for dataset, group in groupby(sorted(files, key=lambda file: file.dataset), key=lambda file: file.dataset):
        shards += _packed(list(group), folder, encoding, len(sources), progress)
        sources.append(datasets[dataset])
    if not shards:
        raise DataError("there is no text to pack")
    corpus = Corpus(
        name=name,
        vocabulary=encoding.size,
        boundary=encoding.boundary,
        tokens_are=encoding.kind,
        tokenizer=tokenizer,
        sources=tuple(map(_source, sources)),
        shards=tuple(shards),
    )
    (folder / MANIFEST_NAME).write_bytes(encoded(corpus))
    (folder / POLICY_NAME).write_text(_policy(rules, sources), encoding="utf-8")
    sync_folder(folder)
    return corpus


def _packed(
    files: Sequence[DataFile], folder: Path, encoding: Encoding, source: int, progress: Told
) -> Iterator[ShardEntry]:
    """The shards of one data set. Raises DataError or OSError."""
    writer: ShardWriter | None = None
    number = 0

    def finished(writer: ShardWriter) -> ShardEntry:
        writer.close()
        name = _name(source, number)
        return ShardEntry(
            name=name,
            source=source,
            tokens=writer.tokens,
            documents=writer.documents,
            digest=shard_digest(folder, name),
        )

    try:
        for tokens, ends_document in _tokens(files, encoding, progress):
            if writer is None:
                writer = ShardWriter(folder / _name(source, number), encoding.kind)
            writer.add(tokens, ends_document=ends_document)
            if writer.tokens >= SHARD_TOKENS:  # the rest of an open document counts as another one
                yield finished(writer)
                writer, number = None, number + 1
        if writer is not None:
            yield finished(writer)
    finally:
        if writer is not None:
            writer.release()


def _tokens(files: Sequence[DataFile], encoding: Encoding, progress: Told) -> Iterator[tuple[NDArray[np.int64], bool]]:
    """The tokens of each piece, with BOS and boundary around documents, and whether a document ends there."""
    begins_document = True
    for batch in _batches(files, progress):
        found = encoding.encode([text for text, _ in batch])
        for tokens, (_, ends_document) in zip(found, batch, strict=True):
            if begins_document and encoding.bos is not None:
                tokens = np.insert(tokens, 0, encoding.bos)
            begins_document = ends_document
            yield np.append(tokens, encoding.boundary) if ends_document else tokens, ends_document


def _batches(files: Sequence[DataFile], progress: Told) -> Iterator[list[tuple[str, bool]]]:
    """Batches of pieces, large enough to use all cores. Each piece comes with whether a document ends there."""
    batch: list[tuple[str, bool]] = []
    size = 0
    for file in files:
        for piece in _pieces(file, progress):
            batch.append(piece)
            size += len(piece[0])
            if size >= _BATCH_BYTES:
                yield batch
                batch, size = [], 0
    if batch:
        yield batch


def _pieces(file: DataFile, progress: Told) -> Iterator[tuple[str, bool]]:
    """A file's documents. Long ones are cut between words."""
    text = b""
    for part, ends_document in parts_of(file, progress):
        text += part
        start = 0
        while len(text) - start > _PIECE_BYTES:
            cut = _cut(text, start, start + _PIECE_BYTES)
            yield text[start:cut].decode(), False
            start = cut
        text = text[start:]
        if ends_document:
            yield text.decode().removesuffix("\n"), True
            text = b""


def _cut(text: bytes, start: int, end: int) -> int:
    """The place of a cut before `end`: at a line end or a space; in languages without them, between two characters."""
    cut = max(text.rfind(b"\n", start + 1, end), text.rfind(b" ", start + 1, end))
    if cut > start:
        return cut
    while text[end] & 0xC0 == 0x80:
        end -= 1
    return end


def _source(dataset: Dataset) -> Source:
    return Source(
        name=dataset.name,
        label=dataset.label,
        residency=dataset.residency,
        licence=dataset.licence,
        language=dataset.language,
    )


def _policy(rules: Policy, sources: Sequence[Dataset]) -> str:
    """The policy of the text, rewritten for its shards. So a packed folder is a data folder like any other."""
    tables: dict[str, Any] = {"version": rules.version, "isolation": rules.isolation}
    if rules.figures_to:
        tables["figures_to"] = list(rules.figures_to)
    if rules.dp is not None:
        tables["dp"] = growing.to_builtins(rules.dp)
    tables["dataset"] = [
        growing.to_builtins(
            msgspec.structs.replace(dataset, files=(f"{_name(source, '*')}{TOKENS_SUFFIX}",), encoding="", field="text")
        )
        for source, dataset in enumerate(sources)
    ]
    return tomli_w.dumps(tables)


def _name(source: int, number: int | str) -> str:
    return f"shard-{source}-{number:06d}" if isinstance(number, int) else f"shard-{source}-{number}"

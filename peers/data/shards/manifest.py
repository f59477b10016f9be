"""Defines, reads and verifies a corpus's manifest, which lists its shards, their data sets and its tokenizer.

A corpus is a folder with the manifest `corpus.json`, `tokenizer/`, `policy.toml`, and two files for each *shard*, which
is one part of its tokens with an index (`layout.py`). A shard holds either plain text or conversations from one data
set, so every token's label, language and licence are known.
"""

from pathlib import Path

import blake3
import msgspec

from peers.data.masks import ids_of
from peers.data.shards.layout import Shard, TokenType, files_of
from peers.data.tokenizer import tokenizer_digest_of
from swarm.errors import DataError, UsageError
from swarm.sovereignty.labels import Label
from swarm.versioning import serialization

MANIFEST_NAME = "corpus.json"
TOKENIZER_FOLDER = "tokenizer"
MAX_MANIFEST_BYTES = 64 * 2**20
"""This is ample, since a corpus of 10,000 billion tokens has some 300,000 shards."""


class Source(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A data set of the policy that the text was packed under."""

    name: str
    label: Label
    """How freely the text may be shared, such as open or private."""
    residency: str
    """The country whose law applies to it."""
    licence: str
    language: str


class ShardEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The manifest's description of one shard."""

    name: str
    """The name of the shard's two files, without their suffixes."""
    source: int
    """The index of the shard's data set in `Corpus.sources`."""
    tokens: int
    documents: int
    digest: str
    """The hex BLAKE3 digest of the file of tokens followed by the index."""
    targets: int = 0
    """The number of tokens in answers if the shard holds conversations, and 0 if it holds plain text."""


class Corpus(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of `corpus.json`."""

    version: int = 1
    name: str
    vocabulary: int
    """The size of the vocabulary, including special tokens."""
    boundary: int
    """The token after every document."""
    tokens_are: TokenType
    """The type of the tokens in the shards of plain text."""
    tokenizer: str
    """The hex digest of the tokenizer's files, by which charters name it."""
    sources: tuple[Source, ...]
    shards: tuple[ShardEntry, ...]

    @property
    def tokens(self) -> int:
        """The number of tokens in all shards."""
        return sum(shard.tokens for shard in self.shards)

    @property
    def documents(self) -> int:
        """The number of documents in all shards, including conversations."""
        return sum(shard.documents for shard in self.shards)

    @property
    def conversations(self) -> int:
        """The number of documents that are conversations."""
        return sum(shard.documents for shard in self.shards if shard.targets)

    @property
    def digest(self) -> str:
        """The hex BLAKE3 digest of the canonical manifest, against which every byte of the corpus can be checked."""
        return blake3.blake3(serialization.to_canonical(self)).hexdigest()


def shard_digest(folder: Path, name: str) -> str:
    """Return the digest of a shard's two files. Raises OSError."""
    hasher = blake3.blake3()
    for path in files_of(folder / name):
        with path.open("rb") as file:  # read in pieces: a mapped file would count as the process's memory
            while chunk := file.read(2**20):
                hasher.update(chunk)
    return hasher.hexdigest()


def encode_manifest(corpus: Corpus) -> bytes:
    """Return the bytes of `corpus.json`."""
    return msgspec.json.format(serialization.to_json(corpus)) + b"\n"


def read_manifest(folder: Path) -> Corpus:
    """Read a corpus's manifest. Raises UsageError if the folder is not a corpus, and DataError if it is damaged."""
    path = folder / MANIFEST_NAME
    try:
        with path.open("rb") as file:
            data = file.read(MAX_MANIFEST_BYTES + 1)
    except FileNotFoundError:
        raise UsageError(
            f"{folder} is no corpus: it has no {MANIFEST_NAME} (`tapestry corpus pack` makes one)"
        ) from None
    except OSError as error:
        raise DataError(f"{path} cannot be read: {error.strerror}") from None
    if len(data) > MAX_MANIFEST_BYTES:
        raise DataError(f"{path} is longer than {MAX_MANIFEST_BYTES} bytes")

    try:
        corpus = msgspec.json.decode(data, type=Corpus)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise DataError(f"{path}: {error}") from None
    _check_manifest(corpus, path)
    return corpus


def _check_manifest(corpus: Corpus, path: Path) -> None:
    if corpus.version != 1:
        raise DataError(f"{path} is of version {corpus.version}: a later release made it")

    # The names become paths, so they must not lead out of the folder.
    names = [shard.name for shard in corpus.shards]
    are_unique = len(set(names)) == len(names)
    if not are_unique or not all(name.replace("-", "").isalnum() for name in names):
        raise DataError(f"{path}: shards need names of letters, digits and hyphens, each its own")

    if not all(0 <= shard.source < len(corpus.sources) for shard in corpus.shards):
        raise DataError(f"{path}: a shard is of no data set")
    if not 0 <= corpus.boundary < corpus.vocabulary:
        raise DataError(f"{path}: token {corpus.boundary} ends documents, and there are {corpus.vocabulary}")


def verify_corpus(folder: Path) -> Corpus:
    """Check a corpus's files against everything that its manifest says, and return the manifest.

    Raises:
        UsageError: the folder is not a corpus.
        DataError: a file is missing, is damaged, or differs from the manifest. The message names it.
    """
    corpus = read_manifest(folder)
    if tokenizer_digest_of(folder / TOKENIZER_FOLDER) != corpus.tokenizer:
        raise DataError(f"{folder / TOKENIZER_FOLDER} is not the tokenizer that the corpus was packed with")
    for entry in corpus.shards:
        _verify_shard(folder, entry, corpus.vocabulary)
    return corpus


def _verify_shard(folder: Path, entry: ShardEntry, vocabulary: int) -> None:
    path = folder / entry.name
    shard = Shard(path)
    try:
        digest = shard_digest(folder, entry.name)
    except OSError as error:
        raise DataError(f"{error.filename} cannot be read: {error.strerror}") from None
    if digest != entry.digest:
        raise DataError(f"{path} was changed after it was packed: take it from its source again")

    counts = (len(shard.tokens_T), len(shard.ends_D), shard.count_targets())
    if counts != (entry.tokens, entry.documents, entry.targets):
        raise DataError(f"{path} has not the tokens and documents that the manifest says")

    blocks = map(ids_of, shard.blocks()) if shard.has_conversations else shard.blocks()
    if any(int(ids.min()) < 0 or int(ids.max()) >= vocabulary for ids in blocks):
        raise DataError(f"{path} holds tokens that the tokenizer does not know")

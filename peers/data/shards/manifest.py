"""A corpus's manifest: its shards with their digests, the data sets they came from, and the tokenizer.

A corpus is a folder with `corpus.json`, `tokenizer/`, `policy.toml`, and two files for each shard. A shard holds text
of one data set, so every token's label, language and licence are known. It holds plain text or conversations.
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
"""A corpus of 10,000 billion tokens has some 300,000 shards."""


class Source(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A data set of the policy that the text was packed under."""

    name: str
    label: Label
    residency: str
    licence: str
    language: str


class ShardEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    name: str
    """Name of the shard's two files, without their endings."""
    source: int
    """Place of the shard's data set in `Corpus.sources`."""
    tokens: int
    documents: int
    digest: str
    """Hex BLAKE3 over the tokens' file, then the index."""
    targets: int = 0
    """In a shard of conversations, the tokens of their answers; 0 for plain text."""


class Corpus(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of `corpus.json`."""

    version: int = 1
    name: str
    vocabulary: int
    """Number of different tokens, special ones included."""
    boundary: int
    """The token after every document."""
    tokens_are: TokenType
    """In shards of plain text."""
    tokenizer: str
    """Hex digest of the tokenizer's files, as charters name it."""
    sources: tuple[Source, ...]
    shards: tuple[ShardEntry, ...]

    @property
    def tokens(self) -> int:
        return sum(shard.tokens for shard in self.shards)

    @property
    def documents(self) -> int:
        return sum(shard.documents for shard in self.shards)

    @property
    def conversations(self) -> int:
        """The documents that are conversations."""
        return sum(shard.documents for shard in self.shards if shard.targets)

    @property
    def digest(self) -> str:
        """Hex BLAKE3 of the canonical manifest. Every byte of the corpus can be checked with it."""
        return blake3.blake3(serialization.to_canonical(self)).hexdigest()


def shard_digest(folder: Path, name: str) -> str:
    """Digest of a shard's two files. Raises OSError."""
    digest = blake3.blake3()
    for path in files_of(folder / name):
        with path.open("rb") as file:  # read in pieces: a mapped file would count as the process's memory
            while piece := file.read(2**20):
                digest.update(piece)
    return digest.hexdigest()


def encode_manifest(corpus: Corpus) -> bytes:
    """The bytes of `corpus.json`."""
    return msgspec.json.format(serialization.to_json(corpus)) + b"\n"


def read_manifest(folder: Path) -> Corpus:
    """The manifest of a corpus. Raises UsageError if the folder is no corpus, DataError if the manifest is damaged."""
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
    if corpus.version != 1:
        raise DataError(f"{path} is of version {corpus.version}: a later release made it")
    names = [shard.name for shard in corpus.shards]
    if len(set(names)) < len(names) or not all(name and name.replace("-", "").isalnum() for name in names):
        raise DataError(f"{path}: shards need names of letters, digits and hyphens, each its own")
    if not all(0 <= shard.source < len(corpus.sources) for shard in corpus.shards):
        raise DataError(f"{path}: a shard is of no data set")
    if not 0 <= corpus.boundary < corpus.vocabulary:
        raise DataError(f"{path}: token {corpus.boundary} ends documents, and there are {corpus.vocabulary}")
    return corpus


def verify_corpus(folder: Path) -> Corpus:
    """Checks everything that the manifest says, and returns the manifest.

    Raises:
        UsageError: the folder is no corpus.
        DataError: a file is missing, torn, or differs from the manifest (and which).
    """
    corpus = read_manifest(folder)
    if tokenizer_digest_of(folder / TOKENIZER_FOLDER) != corpus.tokenizer:
        raise DataError(f"{folder / TOKENIZER_FOLDER} is not the tokenizer that the corpus was packed with")
    for entry in corpus.shards:
        shard = Shard(folder / entry.name)
        try:
            digest = shard_digest(folder, entry.name)
        except OSError as error:
            raise DataError(f"{error.filename} cannot be read: {error.strerror}") from None
        if digest != entry.digest:
            raise DataError(f"{folder / entry.name} was changed after it was packed: take it from its source again")
        counts = len(shard.tokens_T), len(shard.ends_D), shard.count_targets()
        if counts != (entry.tokens, entry.documents, entry.targets):
            raise DataError(f"{folder / entry.name} has not the tokens and documents that the manifest says")
        blocks = map(ids_of, shard.blocks()) if shard.has_conversations else shard.blocks()
        if any(int(ids.min()) < 0 or int(ids.max()) >= corpus.vocabulary for ids in blocks):
            raise DataError(f"{folder / entry.name} holds tokens that the tokenizer does not know")
    return corpus

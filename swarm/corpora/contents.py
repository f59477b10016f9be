"""Describes a corpus's files with their sizes and digests, so that every piece can be checked on arrival.

The charter names the digest of the contents. The contents name, for each file, the digest over the digests of its
pieces. A donor shows the digests of a file's pieces before it sends any, so a wrong piece is found at once.

Files are bytes here: `peers.data.shards` reads them. Files that every peer needs come first (manifest, tokenizer), then
the shards, each of one or more files.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Literal

import blake3
import msgspec

from swarm.charter.checks import HEX_DIGEST
from swarm.errors import DataError
from swarm.versioning import serialization

PIECE_BYTES = 2**20
DIGEST_BYTES = 32
MAX_CONTENTS_BYTES = 32 * 2**20
"""Enough for some 130,000 shards, which hold 4,000 billion tokens."""
CONTENTS_NAME = "corpus.pieces"
"""This file lies beside the corpus's files, so that a donor need not read them all again."""
_NAME = re.compile(r"([A-Za-z0-9_-][A-Za-z0-9._-]{0,99}/)?[A-Za-z0-9_-][A-Za-z0-9._-]{0,99}")

Count = Callable[[int], None]
"""Gets the number of bytes of each piece that was read."""


def ignore_count(size_bytes: int) -> None:
    """The default for `Count`."""


class File(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    name: str
    """Below the corpus's folder, at most one folder deep."""
    bytes: int
    digest: str
    """Hex BLAKE3 over the digests of the file's pieces."""

    @property
    def pieces(self) -> int:
        return -(-self.bytes // PIECE_BYTES)


class Contents(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    version: Literal[1] = 1
    common: tuple[File, ...]
    """Files that every peer needs before it can use a shard."""
    shards: tuple[tuple[File, ...], ...]
    """The files of each shard."""

    @property
    def files(self) -> tuple[File, ...]:
        """All files. Requests name a file by its place in this tuple."""
        return (*self.common, *(file for shard in self.shards for file in shard))

    @property
    def bytes(self) -> int:
        return sum(file.bytes for file in self.files)


def encode(contents: Contents) -> bytes:
    """The bytes that are hashed, sent and kept. Received contents are passed on as they are, never encoded again."""
    return serialization.to_json(contents)


def digest_of(encoded: bytes) -> str:
    """Hex BLAKE3: the name of the corpus in the charter."""
    return blake3.blake3(encoded).hexdigest()


def decode(data: bytes) -> Contents:
    """Reads contents from another peer or from a disk.

    Raises:
        DataError: the bytes are no contents, or name files that could lie outside the folder.
    """
    if len(data) > MAX_CONTENTS_BYTES:
        raise DataError(f"the contents of a corpus are longer than {MAX_CONTENTS_BYTES} bytes")
    try:
        contents = msgspec.json.decode(data, type=Contents)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise DataError(f"these are no contents of a corpus: {error}") from None
    files = contents.files
    for file in files:
        if not _NAME.fullmatch(file.name) or file.name == CONTENTS_NAME or not HEX_DIGEST.fullmatch(file.digest):
            raise DataError(f"the contents of a corpus name a file that cannot be one of it: {file.name[:100]!r}")
        if not 0 <= file.bytes <= 2**50:
            raise DataError(f"the contents of a corpus name a file of {file.bytes} bytes")
    name, count = Counter(file.name for file in files).most_common(1)[0] if files else ("", 0)
    if count > 1:
        raise DataError(f"the contents of a corpus name {name} twice")
    if not contents.shards or not all(contents.shards):
        raise DataError("the contents of a corpus name no shards")
    return contents


def piece_digests(parts: Iterable[bytes]) -> bytes:
    """The digests of pieces, one after another."""
    return b"".join(blake3.blake3(part).digest() for part in parts)


def file_digest(digests: bytes) -> str:
    """Hex digest of a file with pieces of these digests."""
    return blake3.blake3(digests).hexdigest()


def pieces_of(path: Path) -> Iterator[bytes]:
    """Raises OSError."""
    with path.open("rb") as file:
        while piece := file.read(PIECE_BYTES):
            yield piece


def describe_file(name: str, pieces: Iterable[bytes], count: Count = ignore_count) -> File:
    """Size and digest of a file. Every whole file is checked by comparing this with its entry in the contents."""
    size_bytes, digests = 0, list[bytes]()
    for piece in pieces:
        count(len(piece))
        size_bytes += len(piece)
        digests.append(piece_digests([piece]))
    return File(name=name, bytes=size_bytes, digest=file_digest(b"".join(digests)))


def contents_of(
    folder: Path, common: Sequence[str], shards: Iterable[Sequence[str]], count: Count = ignore_count
) -> Contents:
    """Reads the named files of a corpus and returns its contents. Raises DataError if a file cannot be read."""

    def read(name: str) -> File:
        try:
            return describe_file(name, pieces_of(folder / name), count)
        except OSError as error:
            raise DataError(f"{folder / name} cannot be read: {error.strerror}") from None

    return Contents(common=tuple(map(read, common)), shards=tuple(tuple(map(read, names)) for names in shards))

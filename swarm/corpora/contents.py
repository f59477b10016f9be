"""Defines a corpus's *contents*: the list of its files with their sizes and digests, by which downloads are checked.

The charter names the digest of the contents, and the contents name a digest for each file. That one is computed over
the digests of the file's 1 MiB pieces. A peer shows those before it sends any piece, so a wrong piece is noticed at
once.

The common files that every peer needs, such as the manifest and the tokenizer, come first. The shards follow, each with
one or more files. This package treats all of them as opaque bytes, and `peers.data.shards` parses them.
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
"""This is enough for about 130,000 shards, which hold 4,000 billion tokens."""
CONTENTS_NAME = "corpus.pieces"
"""The file that stores the contents beside the corpus's files, so that a peer need not hash them all again."""
_NAME = re.compile(r"([A-Za-z0-9_-][A-Za-z0-9._-]{0,99}/)?[A-Za-z0-9_-][A-Za-z0-9._-]{0,99}")
"""The allowed file names. No part may begin with a dot, so a name cannot lead out of the corpus's folder."""
_MAX_FILE_BYTES = 2**50

Count = Callable[[int], None]
"""A progress callback, which receives the size in bytes of each piece that was read."""


def ignore_count(size_bytes: int) -> None:
    """Do nothing. This is the default `Count`."""


class File(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One file in a corpus's contents."""

    name: str
    """The path within the corpus's folder, at most one folder deep."""
    bytes: int
    digest: str
    """The hex BLAKE3 digest of the concatenated digests of the file's pieces."""

    @property
    def pieces(self) -> int:
        """The number of pieces, of which the last may be shorter."""
        return (self.bytes + PIECE_BYTES - 1) // PIECE_BYTES


class Contents(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The list of a corpus's files."""

    version: Literal[1] = 1
    common: tuple[File, ...]
    """The files that every peer needs before it can use a shard."""
    shards: tuple[tuple[File, ...], ...]
    """The files of each shard."""

    @property
    def files(self) -> tuple[File, ...]:
        """All files. Requests identify a file by its index in this tuple."""
        return (*self.common, *(file for shard in self.shards for file in shard))

    @property
    def bytes(self) -> int:
        """The total size of all files."""
        return sum(file.bytes for file in self.files)


def encode(contents: Contents) -> bytes:
    """Return the bytes that are hashed, sent and stored. Received contents are passed on as is, never encoded again."""
    return serialization.to_json(contents)


def digest_of(encoded: bytes) -> str:
    """Return the hex BLAKE3 digest of encoded contents, which identifies the corpus in the charter."""
    return blake3.blake3(encoded).hexdigest()


def decode(data: bytes) -> Contents:
    """Decode and check contents that came from another peer or from the disk.

    Raises:
        DataError: The bytes are malformed, or name a file that could be outside the corpus's folder.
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
        if not 0 <= file.bytes <= _MAX_FILE_BYTES:
            raise DataError(f"the contents of a corpus name a file of {file.bytes} bytes")
    for name, count in Counter(file.name for file in files).most_common(1):
        if count > 1:
            raise DataError(f"the contents of a corpus name {name} twice")
    if not contents.shards or not all(contents.shards):
        raise DataError("the contents of a corpus name no shards")
    return contents


def piece_digests(pieces: Iterable[bytes]) -> bytes:
    """Return the concatenated digests of these pieces."""
    return b"".join(blake3.blake3(piece).digest() for piece in pieces)


def file_digest(digests: bytes) -> str:
    """Return a file's hex digest, given the concatenated digests of its pieces."""
    return blake3.blake3(digests).hexdigest()


def pieces_of(path: Path) -> Iterator[bytes]:
    """Yield a file's pieces in order. Raises OSError."""
    with path.open("rb") as file:
        while piece := file.read(PIECE_BYTES):
            yield piece


def describe_file(name: str, pieces: Iterable[bytes], count: Count = ignore_count) -> File:
    """Compute a file's size and digest from its pieces. A file is checked by comparing this with the contents."""
    size_bytes = 0
    digests: list[bytes] = []
    for piece in pieces:
        count(len(piece))
        size_bytes += len(piece)
        digests.append(piece_digests([piece]))
    return File(name=name, bytes=size_bytes, digest=file_digest(b"".join(digests)))


def contents_of(
    folder: Path, common: Sequence[str], shards: Iterable[Sequence[str]], count: Count = ignore_count
) -> Contents:
    """Read and hash the named files of a corpus, and return its contents. Raises DataError if one cannot be read."""

    def describe(name: str) -> File:
        try:
            return describe_file(name, pieces_of(folder / name), count)
        except OSError as error:
            raise DataError(f"{folder / name} cannot be read: {error.strerror}") from None

    common_files = tuple(map(describe, common))
    shard_files = tuple(tuple(map(describe, names)) for names in shards)
    return Contents(common=common_files, shards=shard_files)

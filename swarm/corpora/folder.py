"""Stores one corpus on this peer's disk, completely or in part.

    corpus.pieces                     the list of its files (`contents.py`), whose digest the charter names
    corpus.json, tokenizer/           the common files, which every peer needs before it can use a shard
    shard-0-000007.tokens.bin, .idx   a shard's files
    shard-0-000008.tokens.bin.part    an unfinished file, whose pieces are checked again after a restart

A corpus is tokenized text, split into *shards* that a peer can download and delete one by one. Each file arrives in
*pieces* of 1 MiB, and gets its final name only once all of it has been checked. `tapestry corpus pack` writes the same
layout, with all shards.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

from swarm.corpora.contents import CONTENTS_NAME, PIECE_BYTES, Contents, decode, describe_file, digest_of, pieces_of
from swarm.errors import DataError, StateError
from swarm.platform.files import (
    allocated_bytes,
    open_descriptor,
    prune_file,
    read_at,
    remove_file,
    rename_path,
    resize_file,
)
from swarm.storage.disk import disk_errors, read_file, replace_file, write_at

_PART = ".part"


class CorpusFolder:
    """The folder of one corpus. Methods identify a file by its `number`, which is its index in `files`."""

    def __init__(self, path: Path, encoded: bytes, contents: Contents) -> None:
        self.path = path
        self.encoded = encoded
        """The list of files, exactly as it is hashed and sent."""
        self.contents = contents
        self.digest = digest_of(encoded)
        self.files = contents.files
        self._shard_starts = list(accumulate(map(len, contents.shards), initial=len(contents.common)))
        """The number of each shard's first file, followed by the total number of files."""

    @classmethod
    def open(cls, path: Path, digest: str) -> CorpusFolder | None:
        """Open an existing folder, or return None unless it has the list of files with this digest.

        Raises:
            StateError: The disk fails.
        """
        encoded = read_file(path / CONTENTS_NAME)
        if encoded is None or digest_of(encoded) != digest:
            return None
        try:
            return cls(path, encoded, decode(encoded))
        except DataError:
            return None

    @classmethod
    def begin(cls, path: Path, encoded: bytes) -> CorpusFolder:
        """Create the folder for a list of files. Raises DataError for a bad list, and StateError if the disk fails."""
        folder = cls(path, encoded, decode(encoded))
        with disk_errors(path):
            for file in folder.files:
                (path / file.name).parent.mkdir(parents=True, exist_ok=True)
        replace_file(path / CONTENTS_NAME, [encoded])
        return folder

    def shard_file_numbers(self, shard: int) -> range:
        """Return the numbers of a shard's files."""
        return range(self._shard_starts[shard], self._shard_starts[shard + 1])

    @property
    def common(self) -> range:
        """The numbers of the files that every peer needs."""
        return range(self._shard_starts[0])

    @property
    def text(self) -> range:
        """The numbers of the files that contain training text."""
        # A real corpus has at least its manifest as a common file. A folder without any holds a model's files.
        if not self.common:
            return range(0)
        return range(self._shard_starts[0], len(self.files))

    def has(self, number: int) -> bool:
        """Return whether a file is here with its full size."""
        file = self.files[number]
        try:
            return (self.path / file.name).stat().st_size == file.bytes
        except OSError:
            return False

    def is_intact(self, number: int) -> bool:
        """Return whether a file is here and still matches its digest, which takes reading it. Raises StateError."""
        file = self.files[number]
        with disk_errors(self.path):
            return self.has(number) and describe_file(file.name, pieces_of(self.path / file.name)) == file

    def lacking(self) -> list[int]:
        """Return the numbers of the files that are not complete."""
        return [number for number in range(len(self.files)) if not self.has(number)]

    def complete_bytes(self) -> int:
        """Return the total size of the complete files."""
        return self.contents.bytes - sum(self.files[number].bytes for number in self.lacking())

    def missing_bytes(self) -> int:
        """Return the disk space that the rest of the corpus will take."""
        missing_bytes = 0
        for number in self.lacking():
            size_bytes = self.files[number].bytes
            written_bytes = 0
            with suppress(OSError):  # An unfinished file may have holes, so count its blocks rather than its length.
                written_bytes = allocated_bytes(self.part(number))
            missing_bytes += max(0, size_bytes - written_bytes)
        return missing_bytes

    def has_shard(self, shard: int) -> bool:
        """Return whether all of a shard's files are here."""
        return all(map(self.has, self.shard_file_numbers(shard)))

    def shard_bytes(self, shard: int) -> int:
        """Return the total size of a shard's files, whether or not they are here."""
        return sum(file.bytes for file in self.contents.shards[shard])

    def written_s(self, shard: int) -> float:
        """Return when a shard arrived, in Unix seconds, or 0 if it is not here."""
        try:
            return (self.path / self.contents.shards[shard][0].name).stat().st_mtime
        except OSError:
            return 0.0

    def held_shards(self) -> list[int]:
        """Return the shards that take up space on this disk, whether complete or unfinished."""
        if not self.path.is_dir():
            return []
        names = {path.name.removesuffix(_PART) for path in self.path.iterdir()}
        return [shard for shard, files in enumerate(self.contents.shards) if any(file.name in names for file in files)]

    def drop_shard(self, shard: int) -> None:
        """Delete a shard. A reader that has one of its files open can continue to use it."""
        for number in self.shard_file_numbers(shard):
            for path in (self.path / self.files[number].name, self.part(number)):
                # Either the file is not there, or the disk is broken and will not take new shards anyway.
                with suppress(OSError):
                    prune_file(path)

    def part(self, number: int) -> Path:
        """Return the path of a file while it is unfinished."""
        return self.path / (self.files[number].name + _PART)

    def unfinished_pieces(self, number: int) -> Iterator[bytes]:
        """Yield the pieces of an unfinished file as they are on the disk, without checking them."""
        with suppress(OSError):
            yield from pieces_of(self.part(number))

    def put(self, number: int, index: int, data: bytes) -> None:
        """Write one piece of an unfinished file. Raises StateError."""
        path = self.part(number)
        with disk_errors(path):
            write_at(path, data, index * PIECE_BYTES)

    def finish(self, number: int) -> None:
        """Give a file its final name, after checking that the disk holds all its pieces unchanged.

        Raises:
            StateError: The disk fails, or holds other bytes.
        """
        if not self.try_to_finish(number):
            raise StateError(f"{self.part(number)} does not hold what was written to it: is the disk broken?")

    def try_to_finish(self, number: int) -> bool:
        """Like `finish`, but if the bytes are wrong, delete them and return False. Raises StateError."""
        file = self.files[number]
        part = self.part(number)
        with disk_errors(part):
            # An empty file has no pieces, so nothing has created it yet.
            descriptor = open_descriptor(part, os.O_RDWR | os.O_CREAT, 0o644)
            try:
                resize_file(descriptor, file.bytes)
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

            if describe_file(file.name, pieces_of(part)) != file:
                remove_file(part)
                return False
            rename_path(part, self.path / file.name)
        return True

    def read(self, number: int, index: int) -> bytes:
        """Read one piece of a complete file. Raises OSError."""
        with (self.path / self.files[number].name).open("rb") as file:
            return read_at(file.fileno(), PIECE_BYTES, index * PIECE_BYTES)

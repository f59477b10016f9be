"""Keeps one corpus on this peer's disk, whole or in part.

    corpus.pieces                     its contents, as the charter names them
    corpus.json, tokenizer/           files that every peer needs before it can use a shard
    shard-0-000007.tokens.bin, .idx   shards; a file gets its name once all its pieces are checked
    shard-0-000008.tokens.bin.part    an unfinished file: a restart checks its pieces by their digests

A corpus that `tapestry corpus pack` wrote is such a folder too, with all its shards.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import accumulate
from pathlib import Path

from swarm.corpora.contents import CONTENTS_NAME, PIECE_BYTES, Contents, decode, describe_file, digest_of, pieces_of
from swarm.errors import DataError, StateError
from swarm.storage.disk import disk_errors, read_file, replace_file, write_at

_PART = ".part"


class CorpusFolder:
    """The files of one corpus, whole or in part."""

    def __init__(self, path: Path, encoded: bytes, contents: Contents) -> None:
        self.path = path
        self.encoded = encoded
        """The encoded contents, as they are sent."""
        self.contents = contents
        self.digest = digest_of(encoded)
        self.files = contents.files
        self._first_of = list(accumulate(map(len, contents.shards), initial=len(contents.common)))

    @classmethod
    def open(cls, path: Path, digest: str) -> "CorpusFolder | None":
        """A folder that was begun earlier; None if there is none, or if it does not hold the contents with this digest.

        Raises:
            StateError: the disk refuses.
        """
        encoded = read_file(path / CONTENTS_NAME)
        if encoded is None or digest_of(encoded) != digest:
            return None
        try:
            return cls(path, encoded, decode(encoded))
        except DataError:
            return None

    @classmethod
    def begin(cls, path: Path, encoded: bytes) -> "CorpusFolder":
        """Makes a folder for a corpus with these contents. Raises DataError for bad ones, StateError from the disk."""
        made = cls(path, encoded, decode(encoded))
        with disk_errors(path):
            for file in made.files:
                (path / file.name).parent.mkdir(parents=True, exist_ok=True)
        replace_file(path / CONTENTS_NAME, [encoded])
        return made

    def numbers_of(self, shard: int) -> range:
        """The places of a shard's files among all files."""
        return range(self._first_of[shard], self._first_of[shard + 1])

    @property
    def common(self) -> range:
        """The places of the files that every peer needs."""
        return range(self._first_of[0])

    @property
    def text(self) -> range:
        """The places of the files with text. A corpus begins with its manifest: a folder without one is a model's."""
        return range(self._first_of[0], len(self.files) if self.common else 0)

    def has(self, number: int) -> bool:
        """Whether a whole file is here."""
        file = self.files[number]
        try:
            return (self.path / file.name).stat().st_size == file.bytes
        except OSError:
            return False

    def is_intact(self, number: int) -> bool:
        """Whether a whole file is here, and still has its digest. Raises StateError."""
        file = self.files[number]
        with disk_errors(self.path):
            return self.has(number) and describe_file(file.name, pieces_of(self.path / file.name)) == file

    def lacking(self) -> list[int]:
        """The places of the files that are not here."""
        return [number for number in range(len(self.files)) if not self.has(number)]

    def whole_bytes(self) -> int:
        """The size of the files that are here."""
        return self.contents.bytes - sum(self.files[number].bytes for number in self.lacking())

    def missing_bytes(self) -> int:
        """The bytes that have yet to come."""
        missing = 0
        for number in self.lacking():
            missing += (size := self.files[number].bytes)
            with suppress(OSError):  # an unfinished file may have holes, so its blocks count
                missing -= min(512 * self.part(number).stat().st_blocks, size)
        return missing

    def has_shard(self, shard: int) -> bool:
        return all(map(self.has, self.numbers_of(shard)))

    def shard_bytes(self, shard: int) -> int:
        return sum(file.bytes for file in self.contents.shards[shard])

    def written_s(self, shard: int) -> float:
        """When the shard arrived, in Unix seconds; 0 if it is not here."""
        try:
            return (self.path / self.contents.shards[shard][0].name).stat().st_mtime
        except OSError:
            return 0.0

    def held_shards(self) -> list[int]:
        """Shards that take room on this disk, whole or unfinished."""
        names = {path.name.removesuffix(_PART) for path in self.path.iterdir()} if self.path.is_dir() else set[str]()
        return [
            number for number, shard in enumerate(self.contents.shards) if any(file.name in names for file in shard)
        ]

    def drop_shard(self, shard: int) -> None:
        """Deletes a shard. A reader that has one of its files open keeps it until it closes it."""
        for number in self.numbers_of(shard):
            for path in (self.path / self.files[number].name, self.part(number)):
                with suppress(OSError):  # it is not there, or the disk is broken: then nothing more comes either
                    path.unlink()

    def part(self, number: int) -> Path:
        """The place of a file while it is unfinished."""
        return self.path / (self.files[number].name + _PART)

    def begun(self, number: int) -> Iterator[bytes]:
        """The pieces of an unfinished file, as they lie on the disk. They are not checked yet."""
        with suppress(OSError):
            yield from pieces_of(self.part(number))

    def put(self, number: int, index: int, data: bytes) -> None:
        """Writes a checked piece of an unfinished file. Raises StateError."""
        with disk_errors(path := self.part(number)):
            write_at(path, data, index * PIECE_BYTES)

    def finish(self, number: int) -> None:
        """Gives a file its name, once all its pieces have come and the disk still has them unchanged.

        Raises:
            StateError: the disk refuses, or holds other bytes.
        """
        if not self.try_to_finish(number):
            raise StateError(f"{self.part(number)} does not hold what was written to it: is the disk broken?")

    def try_to_finish(self, number: int) -> bool:
        """The same for unchecked bytes: removes wrong ones, and returns False. Raises StateError from the disk."""
        file, part = self.files[number], self.part(number)
        with disk_errors(part):
            descriptor = os.open(part, os.O_RDWR | os.O_CREAT, 0o644)  # an empty file has no pieces
            try:
                os.ftruncate(descriptor, file.bytes)
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
            if describe_file(file.name, pieces_of(part)) != file:
                part.unlink()
                return False
            part.rename(self.path / file.name)
        return True

    def read(self, number: int, index: int) -> bytes:
        """One piece of a whole file. Raises OSError."""
        with (self.path / self.files[number].name).open("rb") as file:
            return os.pread(file.fileno(), PIECE_BYTES, index * PIECE_BYTES)

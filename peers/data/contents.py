"""Remembers the files of each version of a peer's data sets, so that one file can be traced after it has changed.

A *version* is the digest of a data set's content, by which the peer's ledger names it (`fingerprint.py`). There is one
list for each version in STATE/contents, which only its owner can read. It has names and digests, but no text.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import blake3
import msgspec

from swarm.errors import disk_errors
from swarm.storage.disk import read_file, replace_file
from swarm.versioning import serialization

CONTENTS_NAME = "contents"
_OWNER_ONLY = 0o600
_PRIVATE_FOLDER = 0o700


class Contents(msgspec.Struct, frozen=True, kw_only=True):
    """The files of one version of a data set."""

    source: str
    """The data set's name."""
    version: str
    folder: str
    """The absolute path of the data folder, without links."""
    files: tuple[tuple[str, str], ...]
    """Each file's path within that folder, and the BLAKE3 of its content in hex."""

    def absolute_files(self) -> Iterator[tuple[str, str]]:
        """Yield each file's absolute path and digest."""
        for name, digest in self.files:
            yield f"{self.folder.rstrip(os.sep)}{os.sep}{name}", digest


def keep_contents(state: Path, lists: Iterable[Contents]) -> None:
    """Save those of the lists that are new, or raise `StateError`."""
    folder = state / CONTENTS_NAME
    for contents in lists:
        key = msgspec.json.encode([contents.source, contents.version, contents.folder])
        path = folder / f"{blake3.blake3(key).hexdigest()}.json"
        with disk_errors(folder):
            folder.mkdir(mode=_PRIVATE_FOLDER, parents=True, exist_ok=True)
            if path.exists():
                continue
        replace_file(path, [serialization.to_json(contents)], mode=_OWNER_ONLY)


def read_contents(state: Path) -> Iterator[Contents]:
    """Yield the lists in a state folder, skipping damaged ones. Raises `StateError`."""
    for path in sorted((state / CONTENTS_NAME).glob("*.json")):
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            yield msgspec.json.decode(read_file(path) or b"", type=Contents)

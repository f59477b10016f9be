"""Lists a folder's files with their digests, and checks a folder against such a list.

In in-toto's terms, these files are the *subjects* of a statement or a bundle. Each has two digests, SHA-256, which all
tools know, and BLAKE3. Every file counts, so an unlisted file, a link or a device is an error. See `dsse.py` for
signatures.
"""

import hashlib
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import BinaryIO

import msgspec
from blake3 import blake3

from peers.data.digests import refuse_pickles
from swarm.errors import LineageError, ModelError, UsageError

STATEMENT_NAME = "statement.dsse.json"
_BLOCK_BYTES = 1 << 20


class Subject(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One file, as an in-toto ResourceDescriptor."""

    name: str
    """The file's path within the folder, with `/` between its parts."""
    digest: dict[str, str]
    """The hex digests, under the keys `sha256` and `blake3`."""


def digests(file: BinaryIO, length_bytes: int | None = None) -> tuple[dict[str, str], int]:
    """Hash a file from its current offset, for `length_bytes` or to its end. Return the digests and the bytes read."""
    sha256_hasher = hashlib.sha256()
    blake3_hasher = blake3()
    read_bytes = 0
    while length_bytes is None or read_bytes < length_bytes:
        block_bytes = _BLOCK_BYTES if length_bytes is None else min(_BLOCK_BYTES, length_bytes - read_bytes)
        block = file.read(block_bytes)
        if not block:
            break
        sha256_hasher.update(block)
        blake3_hasher.update(block)
        read_bytes += len(block)
    return {"sha256": sha256_hasher.hexdigest(), "blake3": blake3_hasher.hexdigest()}, read_bytes


def files_of(folder: Path, leave_out: Iterable[str] = (STATEMENT_NAME,)) -> list[Path]:
    """Return the relative path of every file within a folder, sorted by name.

    Raises:
        UsageError: there is no such folder.
        LineageError: the folder holds something that is not a plain file.
    """
    if not folder.is_dir():
        raise UsageError(f"folder {folder} does not exist")
    left_out = {folder / name for name in leave_out}
    files: list[Path] = []
    for path in sorted(folder.rglob("*")):
        if path in left_out or (path.is_dir() and not path.is_symlink()):
            continue
        if path.is_symlink() or not path.is_file():
            raise LineageError(f"{path} is not a plain file")
        files.append(path.relative_to(folder))
    return files


def subjects_of(folder: Path) -> tuple[Subject, ...]:
    """Hash all files of a model's folder, except its statement.

    Raises:
        UsageError: there is no such folder.
        LineageError: the folder is empty, a file cannot be read, or weights are in a format that can run code.
    """
    paths = files_of(folder)
    if not paths:
        raise LineageError(f"{folder} is empty: there is no model to speak of")
    try:
        refuse_pickles(folder)
        subjects: list[Subject] = []
        for path in paths:
            with (folder / path).open("rb") as file:
                file_digests, _ = digests(file)
            subjects.append(Subject(path.as_posix(), file_digests))
        return tuple(subjects)
    except ModelError as error:
        raise LineageError(str(error)) from None
    except OSError as error:
        raise LineageError(f"cannot read {error.filename}: {error.strerror}") from None


def check_folder(folder: Path, subjects: Sequence[Subject]) -> None:
    """Check that a folder holds exactly these files. Raises a LineageError that names the first difference."""
    expected = {subject.name: subject.digest for subject in subjects}
    for actual in subjects_of(folder):
        if actual.name not in expected:
            raise LineageError(f"{folder / actual.name} is not in the statement")
        if expected.pop(actual.name) != actual.digest:
            raise LineageError(f"{folder / actual.name} is not the file that was signed")
    if expected:
        raise LineageError(f"{folder / min(expected)} is missing: the statement names it")

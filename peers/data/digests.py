"""Computes and checks the digest of a folder of weights, and refuses pickle files in it. No file is parsed."""

import hashlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NoReturn, cast

import blake3
import msgspec

from swarm.errors import ModelError

_PICKLE_SUFFIXES = frozenset({".bin", ".pt", ".pth", ".pkl", ".pickle", ".ckpt"})


def weights_digest(folder: Path) -> str:
    """Return the hex BLAKE3 digest of the names and contents of a folder's safetensors files, sorted by name.

    Raises:
        ModelError: the folder has no such file, or a file cannot be read.
    """
    paths = sorted(folder.glob("*.safetensors"))
    if not paths:
        raise ModelError(f"{folder} holds no safetensors file")
    return files_digest(paths)


def files_digest(paths: Iterable[Path]) -> str:
    """Return the hex BLAKE3 digest of the names and contents of files, in the given order. Raises ModelError."""
    return named_files_digest((path.name, path) for path in paths)


def named_files_digest(files: Iterable[tuple[str, Path]]) -> str:
    """Return the `files_digest` that these files would have under the given names. Raises ModelError."""
    content: list[tuple[str, str]] = []
    try:
        for name, path in files:
            with path.open("rb") as file:  # read in pieces: a mapped file would count as the process's memory
                content.append((name, hashlib.file_digest(file, cast(Any, blake3.blake3)).hexdigest()))
    except OSError as error:
        raise ModelError(f"{error.filename} cannot be read: {error.strerror}") from None
    return blake3.blake3(msgspec.json.encode(content)).hexdigest()


def matches_digest(folder: Path, digest: str) -> bool:
    """Return whether a folder's weights have this digest. They may be missing, or damaged by a power cut."""
    try:
        return weights_digest(folder) == digest
    except ModelError:
        return False


def refuse_pickles(folder: Path) -> None:
    """Refuse a folder with files that, judging by their names, could run code when they are loaded.

    Raises:
        ModelError: a file could run code, the folder does not exist, or part of it cannot be read.
    """

    def refuse_unreadable(error: OSError) -> NoReturn:
        raise ModelError(f"{error.filename} cannot be read: {error.strerror}")

    for parent, _, names in os.walk(folder, onerror=refuse_unreadable):
        for name in sorted(names):
            path = Path(parent, name)
            if path.suffix.lower() in _PICKLE_SUFFIXES:
                raise ModelError(f"{path} is a pickle file, which can run code when it is read: safetensors only")


def require_digest(folder: Path, digest: str) -> None:
    """Raise ModelError if a folder's weights do not have this digest, or if it contains a pickle file."""
    refuse_pickles(folder)
    if weights_digest(folder) != digest:
        raise ModelError(f"the weights in {folder} are not those on record: they were changed after they were written")

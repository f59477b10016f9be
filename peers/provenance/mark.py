"""Labels the weights of a member's private build, so that they cannot become a shared run's start by accident.

There is a marker in the model's config, which `transformers` keeps when the model is trained further, and one in the
header of every safetensors file, which survives copying the file. They do not stop a person who removes both by hand.
"""

import struct
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from peers.provenance.dsse import read_statement
from peers.provenance.subjects import STATEMENT_NAME
from swarm.errors import LineageError, ModelError
from swarm.storage.disk import disk_errors, replace_file

# Names in the folder of a build.
BUILD_MANIFEST_NAME = "build.json"
MODEL_FOLDER = "model"
BASE_FOLDER = "base"
# The marker's key and value, both in config.json and in a header's metadata.
DOMAIN_KEY = "tapestry_domain"
SOVEREIGN = "sovereign"

_METADATA = "__metadata__"
_LENGTH_BYTES = 8
"""A safetensors file begins with the length of its header."""
_MAX_HEADER_BYTES = 100_000_000
"""The format's own limit."""
_ALIGNMENT = 8
_PIECE_BYTES = 4 * 1024 * 1024


def mark_weights(folder: Path) -> None:
    """Put the marker into the safetensors files of a folder. The tensors' bytes do not change.

    Raises:
        ModelError: a file with that suffix is not a safetensors file.
        StateError: a file cannot be rewritten, in which case it is unchanged.
    """
    for path in sorted(folder.glob("*.safetensors")):
        with disk_errors(path), path.open("rb") as file:
            header = _read_header(file)
            if header is None:
                raise ModelError(f"{path} is not a safetensors file")
            header[_METADATA][DOMAIN_KEY] = SOVEREIGN
            encoded = msgspec.json.encode(header, order="deterministic")
            encoded += b" " * (-len(encoded) % _ALIGNMENT)
            tensors = _read_and_close(file)
            replace_file(path, chain([struct.pack("<Q", len(encoded)) + encoded], tensors))


def _read_and_close(file: BinaryIO) -> Iterator[bytes]:
    """Yield the rest of a file, and close it, because Windows cannot replace an open one."""
    with file:
        yield from iter(partial(file.read, _PIECE_BYTES), b"")


def is_sovereign(path: Path) -> bool:
    """Return whether a folder or a file of weights is private, because it has a marker or is stored in a build.

    A build's copy of its base does not count, because that is the Shared Base.
    """
    folder = (path if path.is_dir() else path.parent).absolute()
    if folder.name != BASE_FOLDER and (folder.parent / BUILD_MANIFEST_NAME).is_file():
        return True

    with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        config = msgspec.json.decode((folder / "config.json").read_bytes(), type=dict[str, object])
        if config.get(DOMAIN_KEY) == SOVEREIGN:
            return True

    weight_files = path.glob("*.safetensors") if path.is_dir() else [path]
    return any(map(_has_marker, weight_files))


def _has_marker(weights: Path) -> bool:
    """Return whether a file's header has the marker. An unreadable or invalid file has none, and loaders refuse it."""
    try:
        with weights.open("rb") as file:
            header = _read_header(file)
    except OSError:
        return False
    return header is not None and header[_METADATA].get(DOMAIN_KEY) == SOVEREIGN


def _read_header(file: BinaryIO) -> dict[str, Any] | None:
    """Read a safetensors file up to its tensors. Return its header, always with metadata, or None for another file."""
    prefix = file.read(_LENGTH_BYTES)
    header_bytes = int.from_bytes(prefix, "little")
    if len(prefix) < _LENGTH_BYTES or header_bytes > _MAX_HEADER_BYTES:
        return None
    try:
        header = msgspec.json.decode(file.read(header_bytes), type=dict[str, Any])
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    if not isinstance(header.get(_METADATA), dict):
        header[_METADATA] = {}
    return header


def require_shareable(weights: Path) -> None:
    """Refuse a member's private model, whether it is signed or not, as the start of a shared one.

    Args:
        weights: a model's folder, or one of its files.

    Raises:
        LineageError: the model is a Sovereign Build, or its statement is not valid.
    """
    folder = weights if weights.is_dir() else weights.parent
    is_signed_as_private = False
    if (folder / STATEMENT_NAME).is_file():
        _, statement = read_statement(folder / STATEMENT_NAME)
        is_signed_as_private = statement.predicate.domain != "shared"
    if is_signed_as_private or is_sovereign(weights):
        raise LineageError(f"a private parent inside a shared model: {weights} is a Sovereign Build, which stays home")

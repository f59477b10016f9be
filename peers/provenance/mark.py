"""Marks a member's own weights: in a model's config, and in the header of every safetensors file of a build.

`transformers` keeps the config's mark when a model is trained further. A copied file keeps the mark in its header. The
marks do not stop a person who removes both by hand.
"""

import struct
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

BUILD_MANIFEST_NAME, MODEL_FOLDER, BASE_FOLDER = "build.json", "model", "base"
"""Names in the folder of a build."""
DOMAIN_KEY, SOVEREIGN = "tapestry_domain", "sovereign"
"""Key and value in config.json and in the header's metadata."""
_METADATA = "__metadata__"
_MAX_HEADER_BYTES = 100_000_000
"""The format's own limit."""
_ALIGNMENT = 8
_PIECE_BYTES = 4 * 1024 * 1024


def mark_weights(folder: Path) -> None:
    """Puts the mark into the safetensors files of a folder; the tensors' bytes do not change.

    Raises:
        ModelError: a file with that suffix is no safetensors file.
        StateError: the disk refuses; the file is unchanged.
    """
    for path in sorted(folder.glob("*.safetensors")):
        with disk_errors(path), path.open("rb") as file:
            header = _read_header(file)
            if header is None:
                raise ModelError(f"{path} is not a safetensors file")
            header[_METADATA][DOMAIN_KEY] = SOVEREIGN
            text = msgspec.json.encode(header, order="deterministic")
            text += b" " * (-len(text) % _ALIGNMENT)
            tensors = iter(partial(file.read, _PIECE_BYTES), b"")
            replace_file(path, chain([struct.pack("<Q", len(text)) + text], tensors))


def is_sovereign(path: Path) -> bool:
    """Whether a folder or file of weights belongs to a build: by its mark, or because it lies in a build.

    A build's base does not count: it is the Shared Base.
    """
    place = (path if path.is_dir() else path.parent).absolute()
    if place.name != BASE_FOLDER and (place.parent / BUILD_MANIFEST_NAME).is_file():
        return True
    with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        config = msgspec.json.decode((place / "config.json").read_bytes(), type=dict[str, object])
        if config.get(DOMAIN_KEY) == SOVEREIGN:
            return True
    for weights in path.glob("*.safetensors") if path.is_dir() else [path]:
        with suppress(OSError), weights.open("rb") as file:
            # A file that is not safetensors has no mark, and loaders refuse it.
            if (header := _read_header(file)) and header[_METADATA].get(DOMAIN_KEY) == SOVEREIGN:
                return True
    return False


def _read_header(file: BinaryIO) -> dict[str, Any] | None:
    """The header of a safetensors file, read up to its tensors and always with metadata; None for another file."""
    length = file.read(8)
    if len(length) < 8 or (size := int.from_bytes(length, "little")) > _MAX_HEADER_BYTES:
        return None
    try:
        header = msgspec.json.decode(file.read(size), type=dict[str, Any])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    return header if isinstance(header.get(_METADATA), dict) else header | {_METADATA: {}}


def require_shareable(weights: Path) -> None:
    """Refuses a member's own model as the beginning of a shared one, signed or not.

    `weights` is a model folder or one of its files.

    Raises:
        LineageError: the model is a Sovereign Build, or its statement does not hold.
    """
    file = (weights if weights.is_dir() else weights.parent) / STATEMENT_NAME
    is_signed_as_own = file.is_file() and read_statement(file)[1].predicate.domain != "shared"
    if is_signed_as_own or is_sovereign(weights):
        raise LineageError(f"a private parent inside a shared model: {weights} is a Sovereign Build, which stays home")

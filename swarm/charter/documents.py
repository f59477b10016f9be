"""Reads and writes one small document: size-limited, in any text encoding that `swarm.text.decoding` reads, atomic.

`decode_as_written` holds signed documents that travel as bytes to one spelling. This file does not know their meaning.
"""

import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar, cast

import msgspec
import rfc8785

from swarm.errors import CharterError, TapestryError, UsageError
from swarm.text.decoding import NotTextError, decode_document

D = TypeVar("D")
DocumentError = type[TapestryError]


def read_limited(path: Path, max_bytes: int, error_type: DocumentError) -> bytes:
    """Raises UsageError if the file is missing, and `error_type` if it is unreadable or too long."""
    try:
        with path.open("rb") as file:
            data = file.read(max_bytes + 1)
    except FileNotFoundError:
        raise UsageError(f"{path} does not exist") from None
    except OSError as error:
        raise error_type(f"cannot read {path}: {error.strerror}") from None
    if len(data) > max_bytes:
        raise error_type(f"{path} is longer than {max_bytes} bytes")
    return data


def read_document(path: Path, max_bytes: int, error_type: DocumentError) -> bytes:
    """The document in a file as UTF-8, with "\\n" at the end of each line, whatever editor or mail program saved it.

    Raises:
        UsageError: nothing lies at `path`.
        TapestryError: as `error_type` says, when it cannot be read, is no text or is longer than `max_bytes`.
    """
    try:
        return decode_document(read_limited(path, max_bytes, error_type)).encode()
    except NotTextError as error:
        raise error_type(f"{path}, {error}: save it as UTF-8") from None


def canonical(content: object, what: str, error_type: DocumentError = CharterError) -> bytes:
    """Canonical JSON (RFC 8785) of dicts and lists. Raises `error_type` for a value that JSON cannot hold exactly."""
    try:
        return rfc8785.dumps(cast(Any, content))
    except rfc8785.CanonicalizationError as error:
        raise error_type(f"the {what} has no canonical form: {error}") from None


def decode_as_written(
    data: bytes, kind: type[D], encode: Callable[[D], bytes], *, max_bytes: int, what: str, error_type: DocumentError
) -> D:
    """The document in these bytes, if `encode` makes the same bytes of it. Nothing in it is verified yet.

    Raises:
        TapestryError: as `error_type` says: too long, not JSON, a key that is missing, unknown or of the
            wrong type, or another spelling. `what` names the document.
    """
    if len(data) > max_bytes:
        raise error_type(f"the {what} is longer than {max_bytes} bytes")
    try:
        document = msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise error_type(f"{what}: {error}") from None
    if encode(document) != data:
        raise error_type(f"the {what} was changed after it was written: it is not in canonical form")
    return document


def write_document(path: Path, data: bytes, error_type: DocumentError) -> None:
    """Replaces the file in one step: a reader sees the old bytes or the new ones, also after a power cut.

    Raises:
        UsageError: the folder does not exist.
        TapestryError: as `error_type` says, when it cannot be written; the old file stays.
    """
    if not path.parent.is_dir():
        raise UsageError(f"folder {path.parent} does not exist")
    try:
        descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    except OSError as error:
        raise error_type(f"cannot write {path}: {error.strerror}") from None
    temporary = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fchmod(file.fileno(), 0o644)  # these documents are public; mkstemp made it private
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError as error:
        temporary.unlink(missing_ok=True)
        raise error_type(f"cannot write {path}: {error.strerror}") from None

"""Reads, writes and canonically encodes small documents, such as charters and passports, whatever their meaning.

Reads have a size limit and accept any text encoding that `swarm.text.decoding` knows, and writes are atomic. Signed
documents travel as bytes, so `decode_as_written` accepts only one spelling of each. Callers choose the type of error.
"""

import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import msgspec
import rfc8785

from swarm.errors import CharterError, TapestryError, UsageError
from swarm.platform.files import let_others_read, remove_file, rename_path
from swarm.text.decoding import NotTextError, decode_document

DocumentError = type[TapestryError]


def read_limited(path: Path, max_bytes: int, error_type: DocumentError) -> bytes:
    """Return a file's bytes.

    Raises:
        UsageError: The file does not exist.
        TapestryError: An `error_type`, if the file is unreadable or longer than `max_bytes`.
    """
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
    """Return a text file as UTF-8 with Unix line endings, whichever editor or mail program has saved it.

    Raises:
        UsageError: The file does not exist.
        TapestryError: An `error_type`, if the file is unreadable, not text, or longer than `max_bytes`.
    """
    try:
        return decode_document(read_limited(path, max_bytes, error_type)).encode()
    except NotTextError as error:
        raise error_type(f"{path}, {error}: save it as UTF-8") from None


def canonical(content: object, what: str, error_type: DocumentError = CharterError) -> bytes:
    """Encode dicts and lists as canonical JSON (RFC 8785), or raise `error_type` if a value has no exact form."""
    try:
        return rfc8785.dumps(cast(Any, content))
    except rfc8785.CanonicalizationError as error:
        raise error_type(f"the {what} has no canonical form: {error}") from None


def decode_as_written[D](
    data: bytes, kind: type[D], encode: Callable[[D], bytes], *, max_bytes: int, what: str, error_type: DocumentError
) -> D:
    """Decode a JSON document that `encode` would turn back into the same bytes. No signature is verified.

    Args:
        what: The name of the document in error messages.

    Raises:
        TapestryError: An `error_type`, if the data is too long, is not a valid `kind`, or is spelt differently.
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
    """Replace a file atomically, so that a reader sees either the old or the new bytes, even after a power cut.

    Raises:
        UsageError: The folder does not exist.
        TapestryError: An `error_type`, if the file cannot be written. The old file is then unchanged.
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
            let_others_read(file.fileno())  # mkstemp creates a private file, but these documents are public.
            os.fsync(file.fileno())
        rename_path(temporary, path)
    except OSError as error:
        remove_file(temporary, missing_ok=True)
        raise error_type(f"cannot write {path}: {error.strerror}") from None

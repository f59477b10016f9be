"""Reads and writes charters as TOML. This checks only their structure, and `signing.py` verifies their content.

The signatures are `[[signatures]]` tables in the same file. They cover the decoded values rather than the text, so
comments can still be added to a signed charter.
"""

import re
from pathlib import Path
from typing import Any, cast

import msgspec
import tomli_w

from swarm.charter.cosigning import Signature
from swarm.charter.documents import read_document, write_document
from swarm.charter.manifest import Charter
from swarm.charter.needs import check_readable
from swarm.charter.signing import SignedCharter
from swarm.errors import CharterError
from swarm.text.toml_errors import describe_error
from swarm.versioning import serialization

MAX_CHARTER_BYTES = 1_048_576
MAX_DOTS = 4_096
"""The limit on the number of dots in a charter, because the parser's time is quadratic in the parts of a dotted key."""

_SIGNATURES = re.compile(r"^[ \t]*\[\[[ \t]*signatures[ \t]*\]\]", re.MULTILINE)


def encode_toml(signed: SignedCharter) -> str:
    """Return a charter's tables as TOML, followed by its signatures."""
    tables = cast(dict[str, Any], serialization.to_builtins(signed.charter))
    if signed.signatures:
        tables["signatures"] = serialization.to_builtins(signed.signatures)
    return tomli_w.dumps(tables)


def decode_toml(text: str) -> SignedCharter:
    """Decode a charter and its signatures from TOML, without verifying them.

    Raises:
        CharterError: The text is too long or not TOML, or a key is missing, unknown or of the wrong type.
    """
    if len(text) > MAX_CHARTER_BYTES:
        raise CharterError(f"the charter is longer than {MAX_CHARTER_BYTES} bytes")
    if text.count(".") > MAX_DOTS:
        raise CharterError(f"the charter has more than {MAX_DOTS} dots")

    try:
        tables = msgspec.toml.decode(text, type=dict[str, Any])
        signatures = tables.pop("signatures", [])
        # A newer release's charter may have unknown keys, so report the release that it needs before decoding it.
        check_readable(tables.get("needs"))
        charter = msgspec.convert(tables, Charter)
    except msgspec.ValidationError as error:
        raise CharterError(f"charter, {describe_error(text, error)}") from None
    except msgspec.DecodeError as error:
        raise CharterError(f"the charter is not TOML: {error}") from None
    except RecursionError:
        raise CharterError("the charter is nested too deeply") from None
    except ValueError:  # `int` refuses a number with thousands of digits, and the parser passes that on.
        raise CharterError("the charter holds a number that is too long") from None

    try:
        return SignedCharter(charter=charter, signatures=msgspec.convert(signatures, tuple[Signature, ...]))
    except msgspec.ValidationError as error:
        raise CharterError(f"charter, {describe_error(text, error, 'signatures')}") from None


def decode_bytes(data: bytes) -> SignedCharter:
    """Decode a charter from bytes, which may come from a stranger.

    Raises:
        CharterError: The data is too long or not UTF-8, or `decode_toml` rejects it.
    """
    if len(data) > MAX_CHARTER_BYTES:
        raise CharterError(f"the charter is longer than {MAX_CHARTER_BYTES} bytes")
    try:
        return decode_toml(data.decode())
    except UnicodeDecodeError:
        raise CharterError("the charter is not UTF-8 text") from None


def read(path: Path) -> SignedCharter:
    """Read a charter and its signatures from a file, without verifying them.

    Raises:
        UsageError: The file does not exist.
        CharterError: The file is unreadable, or `decode_bytes` rejects it.
    """
    _, signed = load(path)
    return signed


def load(path: Path) -> tuple[bytes, SignedCharter]:
    """Do the same as `read`, but also return the file's text as UTF-8, which peers pass on with its comments."""
    data = read_document(path, MAX_CHARTER_BYTES, CharterError)
    return data, decode_bytes(data)


def write_signatures(path: Path, signed: SignedCharter) -> None:
    """Replace the signatures in a charter file, keeping the text above them with its comments if possible.

    Errors are those of `read` and `write`.
    """
    data, _ = load(path)
    above_signatures = _SIGNATURES.split(data.decode(), maxsplit=1)[0]
    signature_tables = tomli_w.dumps({"signatures": serialization.to_builtins(signed.signatures)})
    text = f"{above_signatures.rstrip()}\n\n{signature_tables}"

    # If some of the charter's tables came after the signatures, they are now missing, so write the file from scratch.
    try:
        is_complete = decode_toml(text) == signed
    except CharterError:
        is_complete = False
    if not is_complete:
        text = encode_toml(signed)
    write_document(path, text.encode(), CharterError)


def write(path: Path, signed: SignedCharter) -> None:
    """Write a charter file atomically.

    Raises:
        UsageError: The folder does not exist.
        CharterError: The file cannot be written. An existing file is then unchanged.
    """
    write_document(path, encode_toml(signed).encode(), CharterError)

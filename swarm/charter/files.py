"""Reads and writes charters as TOML text. Checks their form; `signing.py` checks their content.

The signatures are a `[[signatures]]` table in the same file. They cover the decoded payload, not the text. So a signed
charter may still get comments.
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
"""The most dots in a text: the TOML parser's time grows with the square of a dotted key's parts."""

_SIGNATURES = re.compile(r"^[ \t]*\[\[[ \t]*signatures[ \t]*\]\]", re.MULTILINE)


def encode_toml(signed: SignedCharter) -> str:
    """The charter's tables, then its signatures."""
    tables = cast(dict[str, Any], serialization.to_builtins(signed.charter))
    if signed.signatures:
        tables["signatures"] = serialization.to_builtins(signed.signatures)
    return tomli_w.dumps(tables)


def decode_toml(text: str) -> SignedCharter:
    """The envelope in the text; nothing is verified yet.

    Raises:
        CharterError: too long, not TOML, or a key that is missing, unknown or of the wrong type (and which).
    """
    if len(text) > MAX_CHARTER_BYTES:
        raise CharterError(f"the charter is longer than {MAX_CHARTER_BYTES} bytes")
    if text.count(".") > MAX_DOTS:
        raise CharterError(f"the charter has more than {MAX_DOTS} dots")
    try:
        tables = msgspec.toml.decode(text, type=dict[str, Any])
        signatures = tables.pop("signatures", [])
        check_readable(tables.get("needs"))
        charter = msgspec.convert(tables, Charter)
    except msgspec.ValidationError as error:
        raise CharterError(f"charter, {describe_error(text, error)}") from None
    except msgspec.DecodeError as error:
        raise CharterError(f"the charter is not TOML: {error}") from None
    except RecursionError:
        raise CharterError("the charter is nested too deeply") from None
    except ValueError:  # the parser hands on int()'s refusal of thousands of digits
        raise CharterError("the charter holds a number that is too long") from None
    try:
        return SignedCharter(charter=charter, signatures=msgspec.convert(signatures, tuple[Signature, ...]))
    except msgspec.ValidationError as error:
        raise CharterError(f"charter, {describe_error(text, error, 'signatures')}") from None


def decode_bytes(data: bytes) -> SignedCharter:
    """Like `decode_toml`, for bytes from a stranger.

    Raises:
        CharterError: too long, not UTF-8, or as in `decode_toml`.
    """
    if len(data) > MAX_CHARTER_BYTES:
        raise CharterError(f"the charter is longer than {MAX_CHARTER_BYTES} bytes")
    try:
        return decode_toml(data.decode())
    except UnicodeDecodeError:
        raise CharterError("the charter is not UTF-8 text") from None


def read(path: Path) -> SignedCharter:
    """The envelope in a file.

    Raises:
        UsageError: nothing lies at `path`.
        CharterError: not readable, or as in `decode_bytes`.
    """
    return load(path)[1]


def load(path: Path) -> tuple[bytes, SignedCharter]:
    """The envelope in a charter file, and the file's text as UTF-8 bytes, which peers pass on with its comments.

    Raises:
        UsageError, CharterError: as `read`.
    """
    data = read_document(path, MAX_CHARTER_BYTES, CharterError)
    return data, decode_bytes(data)


def write_signatures(path: Path, signed: SignedCharter) -> None:
    """Replaces the signatures in a charter file. The text above them stays, comments included.

    Raises:
        UsageError, CharterError: as `read` and `write`.
    """
    data, _ = load(path)
    head, *_ = _SIGNATURES.split(data.decode(), maxsplit=1)
    text = f"{head.rstrip()}\n\n{tomli_w.dumps({'signatures': serialization.to_builtins(signed.signatures)})}"
    try:
        is_whole = decode_toml(text) == signed
    except CharterError:
        is_whole = False  # tables of the charter stood below the signatures
    write_document(path, (text if is_whole else encode_toml(signed)).encode(), CharterError)


def write(path: Path, signed: SignedCharter) -> None:
    """Replaces the file in one step.

    Raises:
        UsageError: the folder does not exist.
        CharterError: the file cannot be written; an older one stays as it was.
    """
    write_document(path, encode_toml(signed).encode(), CharterError)

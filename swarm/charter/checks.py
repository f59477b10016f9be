"""Checks of single values in a charter. Each raises a `CharterError` that names the key and the expected value."""

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable

from swarm.errors import CharterError
from swarm.identity.peer_id import parse_peer_id
from swarm.text.escaping import SPACES_AND_JOINERS, is_printable

MAX_NAME_CHARACTERS = 64
HEX_DIGEST = re.compile(r"[0-9a-f]{64}")


def check_name(key: str, text: str) -> None:
    """Require a short, printable name that is not blank and has no spaces at its ends."""
    if not 1 <= len(text) <= MAX_NAME_CHARACTERS:
        raise CharterError(f"{key} must have 1 to {MAX_NAME_CHARACTERS} characters")
    if not is_printable(text) or text != text.strip() or not fold_name(text).strip():
        raise CharterError(f"{key} {text!r} has control characters, or spaces at its ends")


def check_text(key: str, text: str, max_length: int) -> None:
    """Require printable text, which may be empty."""
    if len(text) > max_length or not is_printable(text):
        raise CharterError(f"{key} must be at most {max_length} printable characters")


def check_peer_id(key: str, text: str) -> None:
    """Require a peer id in its canonical spelling."""
    try:
        parse_peer_id(text)
    except ValueError as error:
        raise CharterError(f"{key}: {error}") from None


def check_digest(key: str, text: str) -> None:
    """Require a 256-bit digest in lower-case hex."""
    if HEX_DIGEST.fullmatch(text) is None:
        raise CharterError(f"{key} must be 64 lowercase hexadecimal digits")


def check_unique(what: str, values: Iterable[str]) -> None:
    """Require that no value occurs twice."""
    for value, count in Counter(values).items():
        if count > 1:
            raise CharterError(f"{what} {value} occurs {count} times")


def check_count(key: str, count: int, minimum: int, maximum: int) -> None:
    """Require the length of a list to be within inclusive bounds."""
    if not minimum <= count <= maximum:
        raise CharterError(f"{key}: {count} entries, expected {minimum} to {maximum}")


def check_number(key: str, value: float, minimum: float, maximum: float) -> None:
    """Require a finite, non-negative number within inclusive bounds."""
    is_in_range = math.isfinite(value) and minimum <= value <= maximum
    # Negative zero is refused too. It gives the same run id as zero, but could give other bits in a computation.
    if not is_in_range or math.copysign(1.0, value) < 0:
        raise CharterError(f"{key} is {value}, expected {minimum} to {maximum}")


def check_positive(key: str, value: float, maximum: float) -> None:
    """Require 0 < value <= maximum."""
    check_number(key, value, 0.0, maximum)
    if value == 0:
        raise CharterError(f"{key} must be above 0")


def check_fraction(key: str, value: float) -> None:
    """Require 0 <= value < 1."""
    check_number(key, value, 0.0, 1.0)
    if value == 1:
        raise CharterError(f"{key} must be below 1")


def fold_name(name: str) -> str:
    """Normalise a name for comparison, so that names which differ only in case or invisible details become equal."""
    return SPACES_AND_JOINERS.sub("", unicodedata.normalize("NFKC", name)).casefold()

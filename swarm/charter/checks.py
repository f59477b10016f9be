"""Checks of single values in a charter: each error names the key and the expected value."""

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable

from swarm.errors import CharterError
from swarm.identity.peer_id import parse_peer_id
from swarm.text.escaping import SPELLING, is_printable

MAX_NAME_CHARACTERS = 64
HEX_DIGEST = re.compile(r"[0-9a-f]{64}")


def check_name(key: str, text: str) -> None:
    if not 1 <= len(text) <= MAX_NAME_CHARACTERS:
        raise CharterError(f"{key} must have 1 to {MAX_NAME_CHARACTERS} characters")
    if not is_printable(text) or text != text.strip() or not fold_name(text).strip():
        raise CharterError(f"{key} {text!r} has control characters, or spaces at its ends")


def check_text(key: str, text: str, most: int) -> None:
    if len(text) > most or not is_printable(text):
        raise CharterError(f"{key} must be at most {most} printable characters")


def check_peer_id(key: str, text: str) -> None:
    try:
        parse_peer_id(text)
    except ValueError as error:
        raise CharterError(f"{key}: {error}") from None


def check_digest(key: str, text: str) -> None:
    if HEX_DIGEST.fullmatch(text) is None:
        raise CharterError(f"{key} must be 64 lowercase hexadecimal digits")


def check_unique(what: str, values: Iterable[str]) -> None:
    for value, count in Counter(values).items():
        if count > 1:
            raise CharterError(f"{what} {value} occurs {count} times")


def check_count(key: str, count: int, least: int, most: int) -> None:
    if not least <= count <= most:
        raise CharterError(f"{key}: {count} entries, expected {least} to {most}")


def check_number(key: str, value: float, least: float, most: float) -> None:
    # Refuses a negative zero as well: it equals zero and gives the same run id, but may give other bits.
    if not (math.isfinite(value) and least <= value <= most) or math.copysign(1.0, value) < 0:
        raise CharterError(f"{key} is {value}, expected {least} to {most}")


def check_positive(key: str, value: float, most: float) -> None:
    check_number(key, value, 0.0, most)
    if value == 0:
        raise CharterError(f"{key} must be above 0")


def check_fraction(key: str, value: float) -> None:
    check_number(key, value, 0.0, 1.0)
    if value == 1:
        raise CharterError(f"{key} must be below 1")


def fold_name(name: str) -> str:
    """A name in the form that makes two names equal if readers take them for the same."""
    return SPELLING.sub("", unicodedata.normalize("NFKC", name)).casefold()

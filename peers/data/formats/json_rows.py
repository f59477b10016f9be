"""Reads objects from JSON lines and JSON files, one at a time, as Python, pandas, jq and people write them.

NaN is accepted, and half an emoji becomes the replacement character. An error names the line and the likely cause, and
never shows the content.
"""

import json
from collections.abc import Iterator
from typing import Any

import msgspec

from peers.data.formats.fields import Row
from peers.data.formats.lines import MAX_CHARACTERS
from swarm.errors import DataError

_KINDS: dict[type, str] = {list: "an array", str: "a text", bool: "a truth value", type(None): "null"}
_LONGEST_WORD = len("-Infinity")


def json_lines(lines: Iterator[str], name: str) -> Iterator[tuple[str, Row]]:
    """The object of each line that is not empty, with its place. Raises DataError."""
    quick = msgspec.json.Decoder(dict[str, Any])
    for number, line in enumerate(lines, 1):
        if line.isspace():
            continue
        where = f"{name}, line {number}"
        try:
            row = quick.decode(line)
        except (msgspec.DecodeError, RecursionError):  # Python's own reader knows more spellings, and the cause
            row = _object(line, where)
        yield where, row


def json_values(parts: Iterator[str], name: str) -> Iterator[tuple[str, Row]]:
    """The objects in a JSON file, in one array or one after another, each with its place. Raises DataError."""
    window = _Window(parts, name)
    is_array = window.next_sign() == "["
    if is_array:
        window.skip()
    is_first = True
    while sign := window.next_sign():
        if is_array and sign == "]":
            break
        if is_array and not is_first:
            if sign != ",":
                raise DataError(f"{window.where}: no comma between two objects of the array")
            window.skip()
            if window.next_sign() == "]":
                raise DataError(f"{window.where}: a comma behind the last object of the array")
        is_first = False
        where = window.where
        yield where, _checked(window.value(), where)
    if not is_array:
        return
    if not window.next_sign():
        raise DataError(f"{window.where}: the array has no end: the file is cut off")
    window.skip()
    if window.next_sign():
        raise DataError(f"{window.where}: something stands behind the end of the array")


class _Window:
    """The part of a JSON text that is being read. It grows while a value does not fit."""

    def __init__(self, parts: Iterator[str], name: str) -> None:
        self._parts = parts
        self._name = name
        self._text = ""
        self._at = 0
        self._line = 1
        self._decoder = json.JSONDecoder()

    @property
    def where(self) -> str:
        return f"{self._name}, line {self._line}"

    def next_sign(self) -> str:
        """The next character that is no space; empty at the end of the text."""
        while True:
            while self._at < len(self._text):
                sign = self._text[self._at]
                if sign not in " \t\r\n":
                    return sign
                self.skip()
            if not self._grow():
                return ""

    def skip(self) -> None:
        """Moves on by one character."""
        self._line += self._text[self._at] == "\n"
        self._at += 1

    def value(self) -> Any:
        """The value that begins here."""
        while True:
            try:
                value, end = self._decoder.raw_decode(self._text, self._at)
            except json.JSONDecodeError as error:
                is_cut = "string" in error.msg or error.pos + _LONGEST_WORD >= len(self._text)
                if is_cut and self._grow():
                    continue
                line = self._line + self._text.count("\n", self._at, error.pos)
                raise DataError(f"{self._name}, line {line}: not JSON: {_cause(error)}") from None
            except (ValueError, RecursionError) as error:
                raise DataError(f"{self.where}: not JSON: {_limit(error)}") from None
            self._line += self._text.count("\n", self._at, end)
            self._at = end
            return value

    def _grow(self) -> bool:
        """At least doubles the remaining text, so that a long value is not parsed again for each part."""
        left = self._text[self._at :]
        if len(left) > MAX_CHARACTERS:
            raise DataError(f"{self.where}: an object longer than {MAX_CHARACTERS:,} characters")
        found, size = [left], 0
        for part in self._parts:
            found.append(part)
            size += len(part)
            if size > len(left):
                break
        self._text, self._at = "".join(found), 0
        return size > 0


def _object(line: str, where: str) -> Row:
    if line.lstrip().startswith("["):
        raise DataError(f"{where}: not a JSON object, but an array: a file that is one array has a name with .json")
    try:
        value = json.loads(line)
    except json.JSONDecodeError as error:
        raise DataError(f"{where}: not a JSON object: {_cause(error)}") from None
    except (ValueError, RecursionError) as error:
        raise DataError(f"{where}: not a JSON object: {_limit(error)}") from None
    return _checked(value, where)


def _checked(value: Any, where: str) -> Row:
    if not isinstance(value, dict):
        raise DataError(f"{where}: not a JSON object, but {_KINDS.get(type(value), 'a number')}")
    return whole(value)


def whole(value: Any) -> Any:
    """The value with the replacement character for each half character in the JSON, such as a lone "\\ud83d"."""
    if isinstance(value, str):
        return value if value.isascii() else value.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    if isinstance(value, dict):
        return {whole(key): whole(each) for key, each in value.items()}
    return [whole(each) for each in value] if isinstance(value, list) else value


def _limit(error: Exception) -> str:
    return "nested too deeply" if isinstance(error, RecursionError) else "a number with thousands of digits"


def _cause(error: json.JSONDecodeError) -> str:
    """The likely mistake, if it can be told; never the text itself."""
    before, rest = error.doc[: error.pos].rstrip(), error.doc[error.pos :].lstrip()
    behind_comma = rest[1:].lstrip() if rest.startswith(",") else rest if before.endswith(",") else ""
    if behind_comma.startswith(("}", "]")):
        return "a trailing comma"
    if error.msg == "Extra data":
        return "a comma behind the object" if rest.startswith(",") else "more than one object in the line"
    if error.msg.startswith("Unterminated string"):
        return "a text without its closing quotation mark; the line is cut off, or a line end in the text is not \\n"
    if not rest:
        return "it is cut off, or goes on in the next line"
    if rest.startswith("'"):
        return "single quotation marks, where JSON has double ones"
    if rest.startswith(("//", "/*", "#")):
        return "a comment, which JSON has none of"
    if error.msg.startswith("Invalid control character"):
        return "a tab or another control character in a text, where JSON has \\t"
    return f"malformed at character {error.colno}"

"""Reads objects from JSON lines and JSON files, one at a time, as Python, pandas, jq and people write them.

NaN is accepted, and half an emoji becomes the replacement character. An error names the line and the likely cause, and
never shows the content.
"""

import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import msgspec

from peers.data.formats.cells import TOO_DEEP, sanitize
from peers.data.formats.fields import Row, unread_remarks
from peers.data.formats.lines import MAX_CHARACTERS
from peers.data.formats.remarks import Remark
from swarm.errors import DataError

_KINDS: dict[type, str] = {list: "an array", str: "a text", bool: "a truth value", type(None): "null"}
_LONGEST_WORD = len("-Infinity")
_LOOKED_AT_CHARACTERS = 2**20
_KEY = re.compile(r'\s*[{,]\s*"((?:[^"\\]|\\.)*+)"\s*:\s*')
_OBJECTS = re.compile(r"\[\s*\{")
_TURNS = re.compile(r'\[\s*\{\s*"(?:role|from|speaker|content|value|parts)"', re.IGNORECASE)


def json_lines(lines: Iterator[str], name: str) -> Iterator[tuple[str, Row]]:
    """The object of each line that is not empty, with its place. Raises DataError."""
    quick = msgspec.json.Decoder(dict[str, Any])
    for number, line in enumerate(lines, 1):
        if line.isspace():
            continue
        where = f"{name}, line {number}"
        try:
            row = sanitize(quick.decode(line), where)
        except (msgspec.DecodeError, RecursionError):  # Python's own reader knows more spellings, and the cause
            row = _object(line, where)
        yield where, row


def json_values(
    parts: Iterator[str], name: str, wanted: Collection[str], note: Callable[[Iterable[Remark]], None]
) -> Iterator[tuple[str, Row]]:
    """The rows in a JSON file, each with its place. `note` gets the fields beside an array. Raises DataError."""
    window = _Window(parts, name)
    if window.next_sign() == "[":
        yield from ((where, _as_row(window.value(), where)) for where in window.items("]"))
    elif (of_rows := window.key_of_rows(wanted)) is not None:
        for place in window.items("}"):
            key = window.value()
            if not isinstance(key, str) or window.next_sign() != ":":
                raise DataError(f"{place}: not JSON: a field needs a name and a colon")
            window.skip()
            if window.next_sign() == "[" and key == of_rows:
                yield from ((where, _as_row(window.value(), where)) for where in window.items("]"))
            else:
                value = window.value()
                for each in value if isinstance(value, list) else [value]:
                    note(unread_remarks({key: each}))
    else:
        while window.next_sign():
            where = window.where
            row = _as_row(window.value(), where)
            table = [(f"{where}, row {number}", each) for number, each in enumerate(_of_pandas(row), 1)]
            yield from table or [(where, row)]
    if window.next_sign():
        raise DataError(f"{window.where}: something stands behind the end of the array")


def _of_pandas(table: Row) -> list[Row]:
    """The rows of an object that is a whole table, in the orientations "split", "index" and "columns"."""
    match table:
        case {"columns": [*names], "data": [*data]} if table.keys() <= {"columns", "index", "data"}:
            fits = all(isinstance(each, list) and len(each) == len(names) for each in data)
            return [dict(zip(map(str, names), each, strict=True)) for each in data] if fits else []
        case _ if table and all(isinstance(each, dict) for each in table.values()):
            if all(map(str.isdigit, table)):
                return list(table.values())
            index = next(iter(table.values())).keys()
            fits = all(map(str.isdigit, index)) and all(each.keys() == index for each in table.values())
            return [{name: column[key] for name, column in table.items()} for key in index] if fits else []
        case _:
            return []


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
            value = sanitize(value, self.where, self._text[self._at : end])
            self._line += self._text.count("\n", self._at, end)
            self._at = end
            return value

    def key_of_rows(self, wanted: Collection[str]) -> str | None:
        """If the text is one object around the rows, such as {"version": 1, "data": [...]}, the key of these.

        Only the beginning is looked at, since the rows may not fit into memory.
        """
        while len(self._text) - self._at < _LOOKED_AT_CHARACTERS and self._grow():
            pass
        text, at, sizes = self._text, self._at, dict[str, int]()
        while key := _KEY.match(text, at):
            if key[1].lower() in {field.lower().partition(".")[0] for field in wanted} or _TURNS.match(text, key.end()):
                return None
            try:
                at = self._decoder.raw_decode(text, key.end())[1]
            except (ValueError, RecursionError):
                at = len(text)
            if _OBJECTS.match(text, key.end()) and "\\" not in key[1]:
                sizes[key[1]] = at - key.end()
        return max(sizes, key=sizes.__getitem__) if sizes and text[at:].strip() in ("", "}") else None

    def items(self, closing: str) -> Iterator[str]:
        """Stops before each item of the array or object that begins here, and gives its place."""
        kind, item = ("array", "object") if closing == "]" else ("object", "field")
        self.skip()
        is_first = True
        while (sign := self.next_sign()) != closing:
            if not sign:
                raise DataError(f"{self.where}: the {kind} has no end: the file is cut off")
            if not is_first:
                if sign != ",":
                    raise DataError(f"{self.where}: no comma between two {item}s of the {kind}")
                self.skip()
                if self.next_sign() == closing:
                    raise DataError(f"{self.where}: a comma behind the last {item} of the {kind}")
            is_first = False
            yield self.where
        self.skip()

    def _grow(self) -> bool:
        """At least doubles the remaining text, so that a long value is not parsed again for each part."""
        left = self._text[self._at :]
        if len(left) > MAX_CHARACTERS:
            raise DataError(f"{self.where}: an object longer than {MAX_CHARACTERS:,} characters")
        found, size = [left], 0
        for part in self._parts:
            found.append(part)
            size += len(part)
            if size > min(len(left), MAX_CHARACTERS - len(left)):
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
    return _as_row(sanitize(value, where, line), where)


def _as_row(value: Any, where: str) -> Row:
    if not isinstance(value, dict):
        raise DataError(f"{where}: not a JSON object, but {_KINDS.get(type(value), 'a number')}")
    return value


def _limit(error: Exception) -> str:
    return TOO_DEEP if isinstance(error, RecursionError) else "a number with thousands of digits"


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

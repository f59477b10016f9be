"""Streams rows from JSON lines and JSON files, as Python, pandas, jq and people write them.

NaN is accepted, and a lone surrogate, such as half an emoji, becomes the replacement character. An error names the line
and the likely cause, but never shows the content.
"""

import json
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

import msgspec

from peers.data.formats.cells import TOO_DEEP, sanitize
from peers.data.formats.fields import Row, unread_field_remarks
from peers.data.formats.lines import MAX_CHARACTERS
from peers.documents.remarks import Remark
from swarm.errors import DataError

_TYPE_NAMES: dict[type, str] = {list: "an array", str: "a text", bool: "a truth value", type(None): "null"}
_LONGEST_LITERAL = len("-Infinity")
_LOOKAHEAD_CHARACTERS = 2**20
_NEXT_KEY = re.compile(r'\s*[{,]\s*"((?:[^"\\]|\\.)*+)"\s*:\s*')
_ARRAY_OF_OBJECTS = re.compile(r"\[\s*\{")
_ARRAY_OF_TURNS = re.compile(r'\[\s*\{\s*"(?:role|from|speaker|content|value|parts)"', re.IGNORECASE)
_CountRemarks = Callable[[Iterable[Remark]], None]


def json_lines(lines: Iterator[str], name: str) -> Iterator[tuple[str, Row]]:
    """Yield the location and the object of each line that is not blank. Raises DataError."""
    fast_decoder = msgspec.json.Decoder(dict[str, Any])
    for number, line in enumerate(lines, 1):
        if line.isspace():
            continue
        where = f"{name}, line {number}"
        try:
            row = sanitize(fast_decoder.decode(line), where)
        except msgspec.DecodeError, RecursionError:  # Python's own parser accepts more, and explains its errors
            row = _parse_line(line, where)
        yield where, row


def json_values(
    parts: Iterator[str], name: str, wanted: Collection[str], count_remarks: _CountRemarks
) -> Iterator[tuple[str, Row]]:
    """Yield the location and the fields of each row in a JSON file. Raises DataError.

    The file may be an array of rows, an object that contains such an array, a table written by pandas, or simply one
    object after another.

    Args:
        wanted: the names of the fields that the caller reads. An object that has one is a row, and not a wrapper.
        count_remarks: receives notices about the unread fields of an object that contains the rows.
    """
    stream = _JsonStream(parts, name)
    if stream.peek() == "[":
        yield from _array_rows(stream)
    else:
        rows_key = stream.find_rows_key(wanted)
        if rows_key is None:
            yield from _consecutive_rows(stream)
        else:
            yield from _wrapped_rows(stream, rows_key, count_remarks)
    if stream.peek():
        raise DataError(f"{stream.where}: something stands behind the end of the array")


def _array_rows(stream: _JsonStream) -> Iterator[tuple[str, Row]]:
    for where in stream.items("]"):
        yield where, _require_object(stream.read_value(), where)


def _wrapped_rows(stream: _JsonStream, rows_key: str, count_remarks: _CountRemarks) -> Iterator[tuple[str, Row]]:
    """Yield the rows in the field `rows_key` of an object, and report its other fields as unread."""
    for where in stream.items("}"):
        key = stream.read_value()
        if not isinstance(key, str) or stream.peek() != ":":
            raise DataError(f"{where}: not JSON: a field needs a name and a colon")
        stream.skip()
        if stream.peek() == "[" and key == rows_key:
            yield from _array_rows(stream)
            continue

        value = stream.read_value()
        items = value if isinstance(value, list) else [value]
        for item in items:
            count_remarks(unread_field_remarks({key: item}))


def _consecutive_rows(stream: _JsonStream) -> Iterator[tuple[str, Row]]:
    """Yield each top-level object as a row, unless it is a whole table written by pandas."""
    while stream.peek():
        where = stream.where
        value = _require_object(stream.read_value(), where)
        table = _pandas_rows(value)
        if not table:
            yield where, value
        for number, row in enumerate(table, 1):
            yield f"{where}, row {number}", row


def _pandas_rows(table: Row) -> list[Row]:
    """Return the rows of a table that `DataFrame.to_json` has written as one object. Any other object has none."""
    match table:
        case {"columns": [*names], "data": [*data]} if table.keys() <= {"columns", "index", "data"}:  # orient="split"
            if not all(isinstance(cells, list) and len(cells) == len(names) for cells in data):
                return []
            return [dict(zip(map(str, names), cells, strict=True)) for cells in data]
        case _ if table and all(isinstance(value, dict) for value in table.values()):
            if all(map(str.isdigit, table)):  # orient="index"
                return list(table.values())
            index = next(iter(table.values())).keys()  # orient="columns"
            if not all(map(str.isdigit, index)) or any(column.keys() != index for column in table.values()):
                return []
            return [{name: column[key] for name, column in table.items()} for key in index]
        case _:
            return []


class _JsonStream:
    """A cursor in a JSON text that is too large for memory. Its buffer grows until the current value fits."""

    def __init__(self, parts: Iterator[str], name: str) -> None:
        self._parts = parts
        self._name = name
        self._buffer = ""
        self._offset = 0
        self._line = 1
        self._decoder = json.JSONDecoder()

    @property
    def where(self) -> str:
        """The cursor's location, for messages."""
        return f"{self._name}, line {self._line}"

    def peek(self) -> str:
        """Skip white space, and return the next character without consuming it. Return "" at the end of the text."""
        while True:
            while self._offset < len(self._buffer):
                character = self._buffer[self._offset]
                if character not in " \t\r\n":
                    return character
                self.skip()
            if not self._read_more():
                return ""

    def skip(self) -> None:
        """Consume one character."""
        if self._buffer[self._offset] == "\n":
            self._line += 1
        self._offset += 1

    def read_value(self) -> Any:
        """Consume and return the value that begins at the cursor."""
        while True:
            try:
                value, end = self._decoder.raw_decode(self._buffer, self._offset)
            except json.JSONDecodeError as error:
                may_be_cut = "string" in error.msg or error.pos + _LONGEST_LITERAL >= len(self._buffer)
                if may_be_cut and self._read_more():
                    continue
                line = self._line + self._buffer.count("\n", self._offset, error.pos)
                raise DataError(f"{self._name}, line {line}: not JSON: {_explain_syntax(error)}") from None
            except (ValueError, RecursionError) as error:
                raise DataError(f"{self.where}: not JSON: {_explain_limit(error)}") from None

            value = sanitize(value, self.where, self._buffer[self._offset : end])
            self._line += self._buffer.count("\n", self._offset, end)
            self._offset = end
            return value

    def find_rows_key(self, wanted: Collection[str]) -> str | None:
        """Return the key of the rows if the text is one object around them, such as {"version": 1, "data": [...]}.

        Only the beginning is examined, because the rows may not fit into memory. The cursor does not move.
        """
        while len(self._buffer) - self._offset < _LOOKAHEAD_CHARACTERS and self._read_more():
            pass
        text = self._buffer
        offset = self._offset
        wanted_keys = {field.lower().partition(".")[0] for field in wanted}

        array_sizes: dict[str, int] = {}
        while match := _NEXT_KEY.match(text, offset):
            key = match[1]
            value_start = match.end()
            if key.lower() in wanted_keys or _ARRAY_OF_TURNS.match(text, value_start):
                return None  # the object is itself a row
            try:
                _, offset = self._decoder.raw_decode(text, value_start)
            except ValueError, RecursionError:
                offset = len(text)  # the value probably continues beyond the buffer
            if _ARRAY_OF_OBJECTS.match(text, value_start) and "\\" not in key:
                array_sizes[key] = offset - value_start

        is_single_object = text[offset:].strip() in ("", "}")
        if not array_sizes or not is_single_object:
            return None
        return max(array_sizes, key=array_sizes.__getitem__)

    def items(self, closing: str) -> Iterator[str]:
        """Walk through the array or object at the cursor, and yield each item's location. The caller consumes the item.

        Args:
            closing: "]" for an array, or "}" for an object.
        """
        container = "array" if closing == "]" else "object"
        item = "object" if closing == "]" else "field"
        self.skip()
        is_first = True
        while True:
            character = self.peek()
            if character == closing:
                break
            if not character:
                raise DataError(f"{self.where}: the {container} has no end: the file is cut off")
            if not is_first:
                if character != ",":
                    raise DataError(f"{self.where}: no comma between two {item}s of the {container}")
                self.skip()
                if self.peek() == closing:
                    raise DataError(f"{self.where}: a comma behind the last {item} of the {container}")
            is_first = False
            yield self.where
        self.skip()

    def _read_more(self) -> bool:
        """Extend the buffer, and return whether there was more text.

        The unconsumed text is at least doubled, so that a long value is not parsed again for every part.
        """
        rest = self._buffer[self._offset :]
        if len(rest) > MAX_CHARACTERS:
            raise DataError(f"{self.where}: an object longer than {MAX_CHARACTERS:,} characters")
        pieces = [rest]
        added = 0
        for part in self._parts:
            pieces.append(part)
            added += len(part)
            if added > min(len(rest), MAX_CHARACTERS - len(rest)):
                break
        self._buffer = "".join(pieces)
        self._offset = 0
        return added > 0


def _parse_line(line: str, where: str) -> Row:
    if line.lstrip().startswith("["):
        raise DataError(f"{where}: not a JSON object, but an array: a file that is one array has a name with .json")
    try:
        value = json.loads(line)
    except json.JSONDecodeError as error:
        raise DataError(f"{where}: not a JSON object: {_explain_syntax(error)}") from None
    except (ValueError, RecursionError) as error:
        raise DataError(f"{where}: not a JSON object: {_explain_limit(error)}") from None
    return _require_object(sanitize(value, where, line), where)


def _require_object(value: Any, where: str) -> Row:
    if not isinstance(value, dict):
        raise DataError(f"{where}: not a JSON object, but {_TYPE_NAMES.get(type(value), 'a number')}")
    return value


def _explain_limit(error: Exception) -> str:
    """Name the limit of Python's parser that valid JSON has exceeded."""
    return TOO_DEEP if isinstance(error, RecursionError) else "a number with thousands of digits"


def _explain_syntax(error: json.JSONDecodeError) -> str:
    """Name the likely mistake behind a syntax error, without quoting the text."""
    before = error.doc[: error.pos].rstrip()
    rest = error.doc[error.pos :].lstrip()
    after_comma = ""
    if rest.startswith(","):
        after_comma = rest[1:].lstrip()
    elif before.endswith(","):
        after_comma = rest

    if after_comma.startswith(("}", "]")):
        return "a trailing comma"
    if error.msg == "Extra data":
        return "a comma behind the object" if rest.startswith(",") else "more than one object in the line"
    if error.msg.startswith("Unterminated string"):
        return "a text without its closing quotation mark; the line is cut off, or a line end in the text is not \\n"
    if not rest:
        return "it is cut off, or continues in the next line"
    if rest.startswith("'"):
        return "single quotation marks, where JSON has double ones"
    if rest.startswith(("//", "/*", "#")):
        return "a comment, which JSON has none of"
    if error.msg.startswith("Invalid control character"):
        return "a tab or another control character in a text, where JSON has \\t"
    return f"malformed at character {error.colno}"

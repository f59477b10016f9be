"""Reads data files of any format in `swarm.sovereignty.files.formats`, as documents of text or as rows.

An unreadable row is an error that names its place, never its content. Only rows without text are skipped.
"""

from collections.abc import Collection, Iterator
from itertools import chain
from pathlib import Path
from typing import BinaryIO
from xml.sax.saxutils import unescape

from peers.data.formats.cells import parse_structure
from peers.data.formats.columns import column_rows
from peers.data.formats.fields import UNREAD, Row, has_layout, is_null, missing_text_error, unread_remarks, value_at
from peers.data.formats.json_rows import json_lines, json_values
from peers.data.formats.lines import MAX_CHARACTERS, lines_of, text_parts
from peers.data.formats.remarks import Remark, Remarks
from peers.data.formats.tables import csv_rows
from swarm.errors import DataError
from swarm.sovereignty.files.formats import DATA_SUFFIXES, FileKind, Format, format_of
from swarm.sovereignty.policy import Quoting
from swarm.text.decoding import LFS_POINTER, lfs_pointer_size

_OPENS = "<doc "
_CLOSES = "</doc>"
TEXT_FIELD = "text"
_BESIDE_TEXT = Remark(
    "the field 'text' is read, and not the conversation beside it",
    'to learn only the answers, set field = "messages" in the policy',
)


def wiki_rows(lines: Iterator[str], name: str) -> Iterator[tuple[str, Row]]:
    """A row with "text" for each article in a file of wikiextractor, with its place. Raises DataError.

    The files have the same names in all three forms, so the first line decides:

        <doc id="1" url="..." title="...">      the default: title, empty line, text, </doc>
        {"id": "1", "title": ..., "text": ...}  with --json
        bare text                               with --text: two empty lines end an article
    """
    empty = 0
    for first in lines:
        if not first.isspace():
            break
        empty += 1
    else:
        return
    read = _tagged if first.startswith(_OPENS) else json_lines if first.startswith('{"') else _bare
    for where, row in read(chain(("\n" for _ in range(empty)), [first], lines), name):
        text = row.get("text")
        # wikiextractor writes &, < and > as entities, in every form.
        yield where, {**row, "text": unescape(text)} if isinstance(text, str) else row


def _tagged(lines: Iterator[str], name: str) -> Iterator[tuple[str, Row]]:
    article: _Article | None = None
    for number, line in enumerate(lines, 1):
        if article is None:
            if line.startswith(_OPENS):
                article = _Article(f"{name}, line {number}")
            elif not line.isspace():
                raise DataError(f"{name}, line {number}: text outside of <doc> and </doc>: extract the dump again")
        elif line.rstrip() == _CLOSES:
            text = article.text
            is_title_alone = "\n" not in text and article.lines[1:2] in (["\n"], ["\r\n"])  # such as a redirect
            yield article.where, {"text": "" if is_title_alone else text}
            article = None
        elif line.startswith(f"{_OPENS}id="):
            break
        else:
            article.add(line)
    if article is not None:
        raise DataError(f"{article.where}: an article without </doc>: the file is cut off, so extract the dump again")


def _bare(lines: Iterator[str], name: str) -> Iterator[tuple[str, Row]]:
    article = _Article(f"{name}, line 1")
    for number, line in enumerate(chain(lines, "\n\n"), 1):
        if line.isspace() and article.lines and article.lines[-1].isspace():
            if text := article.text:
                yield article.where, {"text": text}
            article = _Article(f"{name}, line {number + 1}")
        else:
            article.add(line)


class _Article:
    def __init__(self, where: str) -> None:
        self.where = where
        self.lines: list[str] = []
        self._size = 0

    def add(self, line: str) -> None:
        self.lines.append(line)
        self._size += len(line)
        if self._size > MAX_CHARACTERS:
            raise DataError(f"{self.where}: an article longer than {MAX_CHARACTERS:,} characters")

    @property
    def text(self) -> str:
        return "".join(self.lines).strip("\r\n")


def documents(
    file: BinaryIO,
    name: str,
    *,
    field: str = TEXT_FIELD,
    encoding: str = "",
    quoting: Quoting = "auto",
    remarks: Remarks | None = None,
) -> Iterator[str]:
    """The documents in an open file, in order. Plain text is one document, which comes in several parts.

    Args:
        file: at its beginning. It is read piece by piece, and stays open.
        name: for messages, and for the file's format (`swarm.sovereignty.files.formats`).
        field: the field or column that holds the text; ignored for plain text. "a.b" is the field b within a.
        encoding: the code page of a file without a byte-order mark; empty for UTF-8.
        quoting: the meaning of quotation marks in a table.
        remarks: gets the rows whose text is null or empty, and the other fields. Null yields no document.

    Raises:
        DataError: the file or one of its rows cannot be read.
        FieldError: a row lacks the field, or has something other than text in it.
    """
    form = _format(name)
    if form.kind is FileKind.TEXT:
        yield from text_parts(file, name, form.packed, encoding)
        return
    if form.kind is FileKind.TOKENS:
        from peers.data.shards.text import shard_documents

        if lfs_pointer_size(file.read(200)) is not None:
            raise DataError(f"{name}: no text, but {LFS_POINTER}")
        yield from shard_documents(Path(name))
        return
    remarks = remarks or Remarks()
    skipped, is_first, note = 0, True, remarks.counter(name)
    others = UNREAD
    for where, row in rows(file, name, (field,), encoding=encoding, quoting=quoting, remarks=remarks):
        text = value_at(row, field)
        if type(text) in (int, float) and not is_null(text):
            text = str(text)  # as CSV has it
        elif not isinstance(text, str) and not is_null(text):
            raise missing_text_error(row, field, where, is_first=is_first)
        if is_first and field == TEXT_FIELD and has_layout(row):
            others = _BESIDE_TEXT
        if len(row) > 1 or field not in row:
            note(unread_remarks(row, field, others))
        if is_null(text) or text == "":
            skipped += 1
            remarks.note_skipped(name, skipped)
        if isinstance(text, str):
            note(remarks.check(text))
            yield text
        is_first = False


def rows(
    file: BinaryIO,
    name: str,
    wanted: Collection[str],
    *,
    encoding: str = "",
    quoting: Quoting = "auto",
    remarks: Remarks | None = None,
) -> Iterator[tuple[str, Row]]:
    """The rows in an open file, each with all its fields and its place for messages.

    Values have the types of JSON. `cells.parse_structure` reads a list or an object that a cell spells as text.

    Args:
        wanted: fields, which get this spelling whatever their letter case. CSV must have one of them. The values of
            other fields are only good for telling whether they have content.

    Raises:
        DataError: the file or one of its rows cannot be read, or it is plain text.
    """
    outer = {field.partition(".")[0] for field in wanted if "." in field}
    spelt = {field.lower(): field for field in (*outer, *wanted)}
    for where, stored in _stored_rows(file, name, wanted, encoding, quoting, remarks or Remarks()):
        if not outer and all(map(stored.__contains__, wanted)):
            yield where, stored
            continue
        row: dict[str, object] = {}
        for key, value in stored.items():
            field = spelt.get(key.strip().lower(), key)
            row[key if field in stored or field in row else field] = (
                parse_structure(value, where) if field in outer else value
            )
        yield where, row


def _stored_rows(
    file: BinaryIO, name: str, wanted: Collection[str], encoding: str, quoting: Quoting, remarks: Remarks
) -> Iterator[tuple[str, Row]]:
    form = _format(name)
    if form.kind in (FileKind.PARQUET, FileKind.ARROW):
        return column_rows(file, name, form, wanted)
    parts = text_parts(file, name, form.packed, encoding)
    match form.kind:
        case FileKind.JSON_LINES:
            return json_lines(lines_of(parts, name), name)
        case FileKind.JSON_ARRAY:
            return json_values(parts, name, wanted, remarks.counter(name))
        case FileKind.CSV | FileKind.TSV:
            return csv_rows(lines_of(parts, name), name, wanted, quoting, remarks)
        case FileKind.WIKI:
            return wiki_rows(lines_of(parts, name), name)
        case _:
            raise DataError(f"{name}: {form.kind} has no rows")


def describe_format(file: BinaryIO, name: str, encoding: str = "") -> str:
    """A file's format in words. Many files called .json hold JSON lines, so their first character decides."""
    form = _format(name)
    kind = form.kind
    if kind is FileKind.JSON_ARRAY:
        first = next(filter(None, map(str.lstrip, text_parts(file, name, form.packed, encoding))), "[")
        is_line = first.partition("\n")[0].rstrip().endswith("}") or "\n" not in first
        kind = kind if first.startswith("[") else FileKind.JSON_LINES if is_line else "JSON objects"
    return f"{kind}, {form.packed}" if form.packed else str(kind)


def _format(name: str) -> Format:
    form = format_of(name)
    if form is None:
        raise DataError(f"{name}: no data file; their names end in {', '.join(DATA_SUFFIXES)}")
    return form
